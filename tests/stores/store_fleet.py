"""A cluster with two tenants in front of engines that share Mooncake's store."""

import itertools
import json
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import client
import pytest
from load import tokens
from mooncake_recipes import TOKEN_BYTES, Engine, Store, own_network
from processes import MODEL, need_vllm
from testbed import Testbed
from testkit import cairn_binary, check_no_rejected_events, wait_until

TENANTS = ("legal", "medical")
# Whole blocks of both engines, and a rest.
BLOCK_TOKENS, PROMPT_TOKENS = 1_024, 1_040
SEEDS = itertools.count(1)


@dataclass(frozen=True, eq=False)
class Unit:
    """What serves a request: an aggregated engine, or a prefill and a decode engine."""

    revision: str
    engines: dict[str, Engine]

    @property
    def reader(self) -> Engine:
        """The engine that computes the prompt, or loads it."""
        return next(iter(self.engines.values()))


@dataclass(frozen=True)
class Answer:
    text: str
    cached_tokens: int


@dataclass(frozen=True)
class Credit:
    """The tokens of a prompt that the router expects in each tier."""

    gpu: int = 0
    cpu: int = 0
    shared: int = 0


@pytest.fixture(scope="module", autouse=True)
def network() -> Iterator[None]:
    need_vllm()
    with own_network():
        yield


@pytest.fixture
def bed(tmp_path: Path) -> Iterator[Testbed]:
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as each:
        yield each


def new_prompt() -> list[int]:
    return tokens(next(SEEDS), PROMPT_TOKENS)


def body_of(prompt: list[int]) -> dict[str, object]:
    return {"model": MODEL, "prompt": prompt, "max_tokens": 8, "temperature": 0, "ignore_eos": True}


def answer_of(response: client.Response) -> Answer:
    assert response.status == 200, response
    body = response.json()
    assert body["usage"]["completion_tokens"] == 8, response
    return Answer(body["choices"][0]["text"], (body["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0)


def key_of(tenant: str) -> str:
    return f"{tenant:0>32}"


def headers_of(tenant: str) -> dict[str, str]:
    return {"authorization": f"Bearer {key_of(tenant)}"} if tenant else {}


class Fleet:
    """An index, an agent and a router. `settings` are the router's."""

    def __init__(self, bed: Testbed, store: Store, units: Sequence[Unit], has_tenants: bool = True, **settings: Any) -> None:
        self._bed, self._store = bed, store
        self._engines = [engine for unit in units for engine in unit.engines.values()]
        self._drained: set[str] = set()
        self._index = bed.index()
        sections = [
            {"url": engine.url, "role": role, "revision": unit.revision} for unit in units for role, engine in unit.engines.items()
        ]
        self._agent = bed.agent(self._index, sections)

        for tenant in TENANTS:
            (bed.folder / tenant).write_text(key_of(tenant))
        tenants = [{"name": tenant, "api_key_file": str(bed.folder / tenant)} for tenant in TENANTS]
        usual = {"allow_policy_header": True, "health_check_interval_ms": 1_000, **({"tenant": tenants} if has_tenants else {})}
        self.router = bed.router_of(self._index, self._engines, **usual, **settings)
        wait_until("the router knows all caches", lambda: all(each["claim"] != "replaying" for each in self.router.status()["workers"]))

    def ask(self, tenant: str, prompt: list[int], policy: str = "kv") -> tuple[Answer, Any]:
        """Returns the answer, and the router's decision."""
        request_id = uuid.uuid4().hex
        headers = headers_of(tenant) | {"x-request-id": request_id, "x-cairn-policy": policy}
        answer = answer_of(self.router.complete(body_of(prompt), headers))
        listed = f"{self.router.url}/cairn/decisions?request_id={request_id}"
        [decision] = wait_until("the decision is listed", lambda: client.get(listed).json()["decisions"])
        return answer, decision

    def ask_at(self, unit: Unit, tenant: str, prompt: list[int]) -> Answer:
        """Sends a request while all other engines are drained."""
        self.use_only(unit)
        # Unlike `kv`, this policy always disaggregates.
        answer, decision = self.ask(tenant, prompt, "round-robin")
        used = [worker for worker in (decision["chosen"], decision["decode"]) if worker]
        assert used == [f"{engine.url}#0" for engine in unit.engines.values()], decision
        return answer

    def write_at(self, unit: Unit, tenant: str, prompt: list[int]) -> Answer:
        """Sends a prompt that must be cold, and waits until the store has its blocks in addition to all others."""
        before = self._store.used_bytes()
        answer = self.ask_at(unit, tenant, prompt)
        assert answer.cached_tokens == 0
        self._store.wait_for(before + BLOCK_TOKENS * TOKEN_BYTES)
        return answer

    def use_only(self, *units: Unit) -> None:
        """Drains all other engines."""
        wanted = {engine.url for unit in units for engine in unit.engines.values()}
        drained = {engine.url for engine in self._engines} - wanted
        for url in drained ^ self._drained:
            self._bed.run("drain", url, "--index", self._index, *["--undo"] * (url in wanted))
        self._drained = drained

        def eligible() -> set[str]:
            return {worker["engine_url"] for worker in self.router.status()["workers"] if worker["eligible"]}

        wait_until("only the wanted engines get requests", lambda: eligible() == wanted)

    def credits(self, tenant: str, prompt: list[int]) -> dict[str, Credit]:
        """By the engine's URL."""
        response = client.post(f"{self.router.url}/cairn/explain", body_of(prompt), headers_of(tenant))
        assert response.status == 200, response
        return {
            row["worker"].removesuffix("#0"): Credit(row["gpu_tokens"], row["cpu_tokens"], row["shared_tokens"])
            for row in response.json()["candidates"]
        }

    def findings(self) -> list[Any]:
        report = json.loads(self._bed.run("doctor", "--json", "--index", self._index, "--router", self.router.url))
        return list(report["findings"])

    def check_events(self) -> None:
        check_no_rejected_events(self._agent.ready["ops"])
