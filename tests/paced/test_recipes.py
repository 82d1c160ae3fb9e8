"""The official recipes work on paced engines, which the agent finds as Pods.

SGLang transfers its KV blocks with NIXL. In vLLM, the connector's scheduler is real, and a transfer ends at once without a copy.
"""

import dataclasses
import functools
import itertools
import json
import random
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import client
import pod_api
import pytest
from launcher import reserve_ports
from paced_engines import MODEL, START_SECONDS, Deployment, Engine, need_vllm_release
from paced_fleet import WORDS, text_of
from pacing import COSTS
from recipes import MULTI_PORT, RECIPES, Recipe, Role, nixl
from testbed import Router, Testbed
from testkit import cairn_binary, check_no_rejected_events, wait_until

pytestmark = [pytest.mark.soak, pytest.mark.part("paced-recipes")]

USERS, TURNS, PROMPT_TOKENS, TURN_TOKENS, OUTPUT_TOKENS = 6, 3, 3_000, 1_000, 16
# Some findings need 10 s of requests.
FINDINGS_SECONDS, LOAD_SECONDS_MAX = 12, 300
# DeepSeek V4 needs the most. SGLang allocates them.
BLOCKS = {"vllm": 8_000, "sglang": 2_000}
TIMING = dict.fromkeys(COSTS, 1e-9) | {"step_base_s": 0.02, "prefill_token_s": 2e-4}
ENVIRONMENT = {
    # Recipes don't use vLLM's development mode.
    "VLLM_SERVER_DEV_MODE": "0",
    # For /v1/messages.
    "SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES": "1",
    # These keep NIXL on loopback.
    "SGLANG_HOST_IP": "127.0.0.1",
    "UCX_NET_DEVICES": "lo",
}
# A machine that is short of CPU time causes these.
OF_SPEED = {"slow", "model_unfit"}


@dataclasses.dataclass(frozen=True)
class Cluster:
    recipe: Recipe
    bed: Testbed
    index: str
    router: Router

    def faults(self) -> set[str]:
        """The warnings and errors of `cairn doctor`."""
        report = json.loads(self.bed.run("doctor", "--json", "--index", self.index, "--router", self.router.url))
        print(report)
        return {each["check"] for each in report["findings"] if each["severity"] != "note"}


@dataclasses.dataclass(frozen=True)
class Turn:
    is_first: bool
    is_split: bool
    predicted_tokens: int
    cached_tokens: int


def node_flags(recipe: Recipe, role: Role, free_ports: Callable[[int], int]) -> list[list[str]]:
    """For each Pod, the flags with its ranks and further ports."""
    if recipe.kind == "sglang":
        # The Rust front end has the bootstrap server at its first port. Several ranks use the 13 ports after their meeting point.
        is_rust = "SGLANG_RUST_SERVER" in role.environment
        return [[f"--dist-init-addr=127.0.0.1:{free_ports(16)}" if is_rust else f"--disaggregation-bootstrap-port={free_ports(1)}"]]
    if role.ranks == 1:
        return [[]]
    common = [f"--data-parallel-size-local={role.ranks}", "--data-parallel-address=127.0.0.1", f"--data-parallel-rpc-port={free_ports(1)}"]
    if MULTI_PORT in role.arguments:
        common.append(f"--data-parallel-supervisor-port={free_ports(1)}")
    return [[*common, f"--data-parallel-start-rank={pod * role.ranks}"] for pod in range(role.pods)]


def deployment_of(recipe: Recipe, role: Role, flags: list[str]) -> Deployment:
    is_vllm = recipe.kind == "vllm"
    return Deployment(
        TIMING | ({"ranks": role.pods * role.ranks, "drafts": recipe.drafts} if is_vllm else {}),
        BLOCKS[recipe.kind] * recipe.block_size,
        role.slots,
        role.step_tokens,
        recipe.block_size,
        [*role.arguments, *flags],
        recipe.layers,
        max_model_len=8_192,
        environment=ENVIRONMENT | dict(role.environment),
        local_ranks=role.ranks,
        has_experts=is_vllm,
    )


def pod_of(name: str, number: int, role: Role, engine: Engine) -> dict[str, Any]:
    first, count = urlsplit(engine.url).port or 0, role.ranks if "{}" in role.port_name else 1
    ports = [{"name": role.port_name.format(rank), "containerPort": first + rank} for rank in range(count)]
    of_set = {f"{pod_api.SET}/{label}": value for label, value in (("name", name), ("group-index", "0"), ("worker-index", str(number)))}
    metadata = {"name": engine.name, "namespace": "s", "uid": engine.name, "resourceVersion": "1"}
    spec = {"nodeName": engine.name, "containers": [{"ports": [*ports, {"name": "nixl", "containerPort": 5600}]}]}
    if name == "decode":
        # llm-d's sidecar, which must get no requests.
        spec["initContainers"] = [{"restartPolicy": "Always", "ports": [{"name": "sidecar", "containerPort": 1}]}]
    return {
        "metadata": metadata | {"labels": {"app": "m", "llm-d.ai/role": name, **of_set}},
        "spec": spec,
        "status": {"phase": "Running", "podIP": "127.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
    }


@contextmanager
def deployed(recipe: Recipe, folder: Path) -> Iterator[Cluster]:
    """Starts the engines and a cluster, and waits until all ranks can get requests."""
    if recipe.kind == "vllm":
        need_vllm_release(0, 36)
    with ExitStack() as stack:

        def free_ports(count: int) -> int:
            holders: list[socket.socket] = []
            stack.callback(lambda: [holder.close() for holder in holders])
            return reserve_ports(count, holders)

        api, engines = stack.enter_context(pod_api.serving()), []
        for name, role in (("prefill", recipe.prefill), ("decode", recipe.decode)):
            for number, flags in enumerate(node_flags(recipe, role, free_ports)):
                engines.append(Engine(recipe.kind, deployment_of(recipe, role, flags), f"{name}-{number}", folder))
                stack.callback(engines[-1].stop)
                api.pods.append(pod_of(name, number, role, engines[-1]))
        for engine in engines:
            engine.wait()
        bed = stack.enter_context(Testbed(cairn_binary(), cairn_binary(), folder))
        index = bed.index()
        found = {"api_server": f"http://127.0.0.1:{api.server_port}", "selectors": ["app=m"], "namespaces": ["*"]}
        agent = bed.agent(index, [], kubernetes=found)
        router = bed.router_of(index, [], health_check_interval_ms=1_000, learn_speeds=True)
        expected = [name for name, role in (("decode", recipe.decode), ("prefill", recipe.prefill)) for _ in range(role.pods * role.ranks)]

        def has_all_ranks() -> bool:
            workers = router.status()["workers"]
            return sorted(each["role"] for each in workers if each["eligible"] and each["claim"] != "replaying") == expected

        wait_until("the router has all ranks", has_all_ranks, START_SECONDS, pause=0.5)
        # NIXL's first handshake stops SGLang's schedulers, on a busy machine for seconds.
        assert router.complete({"model": MODEL, "prompt": "one two three", "max_tokens": 1}).status == 200
        wait_until("the router has all ranks again", has_all_ranks, START_SECONDS, pause=0.5)
        yield Cluster(recipe, bed, index, router)
        check_no_rejected_events(agent.ready["ops"])


def converse(router: Router, user: int) -> list[Turn]:
    """One chat, in which every second response is streamed."""
    draw, messages, turns = random.Random(user), [], []
    for turn in range(TURNS):
        words = draw.choices(list(WORDS.values()), k=TURN_TOKENS if turn else PROMPT_TOKENS)
        messages.append({"role": "user", "content": "".join(words)})
        stream = {"stream": True, "stream_options": {"include_usage": True}} if (user + turn) % 2 else {}
        body, request_id = {"model": MODEL, "messages": messages, "max_tokens": OUTPUT_TOKENS, **stream}, f"turn-{user}-{turn}"
        response = client.post(f"{router.url}/v1/chat/completions", body, {"x-request-id": request_id, "x-cairn-debug": "1"})
        assert response.status == 200 and b"remote_host" not in response.body, response.body
        events = [json.loads(line.removeprefix(b"data: ")) for line in response.body.splitlines() if line.startswith((b"data: {", b"{"))]
        text, usage = "".join(text_of(choice) for event in events for choice in event["choices"]), events[-1]["usage"]
        assert len(text.split()) == usage["completion_tokens"] == OUTPUT_TOKENS, response.body
        messages.append({"role": "assistant", "content": text})
        page = functools.partial(client.get, f"{router.url}/cairn/decisions?request_id={request_id}")
        decision = wait_until("the decision is listed", lambda page=page: page().json()["decisions"])[0]
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        turns.append(Turn(turn == 0, bool(decision["decode"]), int(response.headers["x-cairn-overlap"]), cached))
    return turns


def chats(router: Router, seconds: float = 0) -> list[Turn]:
    """Goes on for `seconds`, and until several requests were disaggregated with a predicted hit on the prefill engine."""
    turns: list[Turn] = []
    users, end = itertools.count(), time.monotonic() + seconds

    def has_enough_after_a_round() -> bool:
        with ThreadPoolExecutor(USERS) as pool:
            turns.extend(itertools.chain(*pool.map(functools.partial(converse, router), itertools.islice(users, USERS))))
        hits = sum(each.is_split and each.predicted_tokens == each.cached_tokens > PROMPT_TOKENS / 2 for each in turns)
        print(f"{len(turns)} requests, {sum(each.is_split for each in turns)} disaggregated, {hits} of these with a predicted hit")
        return hits >= USERS and time.monotonic() >= end

    wait_until("disaggregated requests have cache hits", has_enough_after_a_round, LOAD_SECONDS_MAX)
    return turns


def check_other_apis_of_sglang(router: Router, is_rust: bool) -> None:
    text = {"model": MODEL, "prompt": "one two three", "max_tokens": 2}
    for path, body, status in (
        ("/v1/completions", text | {"prompt": ["one two", "three four"]}, 200),
        ("/v1/completions", text | {"n": 2}, 400),
        # The Rust front end rejects a pair's request there, also with the header overrides.
        ("/v1/messages", {"model": MODEL, "messages": [{"role": "user", "content": "one two"}], "max_tokens": 2}, 400 if is_rust else 200),
        ("/v1/responses", {"model": MODEL, "input": "one two", "max_output_tokens": 4}, 200),
        ("/generate", {"input_ids": [11, 12, 13], "sampling_params": {"max_new_tokens": 2}}, 200),
    ):
        response = client.post(router.url + path, body)
        assert response.status == status, (path, response.body)


# Other recipes have the windows of gpt-oss, and the states and drafts of Qwen3.5.
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.full] * (name in ("gpt_oss", "qwen_3_5"))) for name in RECIPES])
def test_recipe_serves_disaggregated_chats(name: str, tmp_path: Path) -> None:
    recipe = RECIPES[name]
    with deployed(recipe, tmp_path) as cluster:
        assert not any(each.cached_tokens for each in chats(cluster.router, FINDINGS_SECONDS) if each.is_first)
        # SGLang 1.0.1 renders some chats in another way than the router, which then requests their token ids.
        assert cluster.faults() <= OF_SPEED | ({"router_tokens"} if recipe.kind == "sglang" else set())
        for worker in cluster.router.status()["workers"]:
            ranks = recipe.prefill.ranks if worker["role"] == "prefill" else recipe.decode.ranks
            assert worker["group"] == (f"s/{worker['role']}-0" if ranks > 1 else None), worker
            assert worker["claim"] in ("exact", "hybrid" if name == "kimi_k3" else "exact"), worker
        if recipe.kind == "sglang":
            check_other_apis_of_sglang(cluster.router, "SGLANG_RUST_SERVER" in recipe.prefill.environment)


def test_bidirectional_transfers_are_a_finding(tmp_path: Path) -> None:
    both_ways = {"kv_connector_extra_config": {"bidirectional_kv_xfer": True}}
    recipe = Recipe("vllm", 64, Role([nixl("kv_producer", **both_ways)]), Role([nixl("kv_consumer", **both_ways)]))
    with deployed(recipe, tmp_path) as cluster:
        chats(cluster.router)
        assert cluster.faults() - OF_SPEED == {"blocks_pinned"}
