"""Engines that load from a store that the index doesn't list: longer hits than predicted are no fault, and shorter ones still are."""

import re
from typing import Any

import client
import pytest
from event_socket import EventSocket, stored
from mock_engine import MockEngine, Reply, sglang, vllm_metrics
from predictions import BLOCK, known, predicted_and_cached, tokens
from testbed import Testbed
from testkit import wait_until

DOCUMENT = tokens(0, 64 * BLOCK)
PROMPT_TOKENS = 4 * len(DOCUMENT)
LONGER = 3 * len(DOCUMENT)
REQUESTS = 16
# The threshold of the alert `CairnPredictionsWrong`.
DRIFT_MAX = 0.2
NAMED = {"revision": "v1"}


def vllm(metrics: str = "") -> MockEngine:
    page = Reply(200, vllm_metrics()(None).body + metrics, {"content-type": "text/plain"})
    return MockEngine(routes={"/metrics": lambda _: page})


# The engine, and its settings in the agent.
WITH_STORE = {
    "sglang": lambda: (sglang(version="1.0.1", hicache_storage_backend="mooncake"), NAMED),
    "vllm": lambda: (vllm("# TYPE vllm:mooncake_store_operation_total counter\n"), NAMED),
    "setting": lambda: (vllm(), {"unindexed_store": True, **NAMED}),
}


class Site:
    """A cluster with one engine, whose GPU has `DOCUMENT`."""

    def __init__(self, bed: Testbed, engine: MockEngine, settings: dict[str, Any]) -> None:
        self.engine, self.events, self.seeds = engine, EventSocket(), iter(range(1, 1_000))
        index = bed.index()
        bed.agent(index, [{"url": engine.url, "events": {"endpoint": self.events.endpoint}, **settings}])
        wait_until("the agent follows the engine", self.events.has_subscriber)
        self.router = bed.router_of(index, [engine])
        # Engines with a store get their revision's salt, which is in the keys of their blocks.
        assert self.router.complete({"model": "m", "prompt": [7], "max_tokens": 1}).status == 200
        self.salt = engine.completions()[-1].json().get("cache_salt")
        event = stored(range(1, 65), None, DOCUMENT, BLOCK)
        self.events.publish(event | ({"extra_keys": [[self.salt], *[None] * 63], "cache_salt": self.salt} if self.salt else {}))
        bed.eventually("the document is known", 10, lambda: known(self.router, DOCUMENT + [7]) == len(DOCUMENT))

    def prompt(self) -> list[int]:
        return DOCUMENT + tokens(next(self.seeds), PROMPT_TOKENS - len(DOCUMENT))

    def report(self, cached: int | None) -> None:
        details = None if cached is None else {"cached_tokens": cached}
        usage = {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": 1, "prompt_tokens_details": details}
        self.engine.routes["/v1/completions"] = lambda _: Reply(200, {"choices": [{"text": "x"}], "usage": usage})

    def serve(self, cached: int) -> None:
        self.report(cached)
        for _ in range(REQUESTS):
            assert predicted_and_cached(self.router, self.prompt()) == (len(DOCUMENT), cached)

    def findings(self) -> dict[str, Any]:
        return {each["check"]: each for each in self.router.status()["findings"]}

    def drift(self) -> float:
        page = client.get(f"{self.router.url}/metrics").body.decode()
        return float(re.findall(r"^cairn_router_prediction_drift_ratio (\S+)", page, re.MULTILINE)[0])


@pytest.mark.parametrize("kind", WITH_STORE)
def test_only_shorter_hits_are_a_fault_with_a_store(today: Testbed, kind: str) -> None:
    site = Site(today, *WITH_STORE[kind]())
    assert site.salt

    site.serve(LONGER)
    assert "prediction" not in site.findings()
    assert site.router.status()["workers"][0]["claim"] == "exact"
    assert site.drift() == 0

    site.serve(0)
    assert "and 0 were longer" in site.findings()["prediction"]["problem"]
    assert site.drift() > 0


@pytest.mark.parametrize(("metrics", "settings"), [("", {}), ("", {"revision": "v1"}), ("vllm:lmcache_mp_kv_events_buffered 0\n", {})])
def test_longer_hits_are_a_fault_without_a_known_store(today: Testbed, metrics: str, settings: dict[str, Any]) -> None:
    """With a named revision, routers only guess that vLLM may have a store. LMCache's server has KV events."""
    site = Site(today, vllm(metrics), settings)
    site.serve(LONGER)
    assert "unindexed_store = true" in site.findings()["prediction"]["change"]
    assert site.drift() > DRIFT_MAX


@pytest.mark.parametrize(("has_store", "unreported"), [(False, "evicted"), (True, "unknown")])
def test_only_a_report_shows_an_eviction_from_a_store(today: Testbed, has_store: bool, unreported: str) -> None:
    site = Site(today, vllm(), {"unindexed_store": has_store})
    body = {"model": "m", "prompt": site.prompt(), "max_tokens": 1}

    def causes(rows: list[dict[str, Any]]) -> set[str]:
        return {row["cause"] for row in rows} - {"new"}

    def causes_of_request(cached: int | None) -> set[str]:
        site.report(cached)
        assert site.router.complete(body).status == 200
        last = f"{site.router.url}/cairn/decisions?limit=1"
        return causes(wait_until("the request has ended", lambda: client.get(last).json()["decisions"][0]["computed"]))

    def wait_for_explanation() -> None:
        wait_until("the router expects no more events", lambda: site.router.explain(body)["candidates"][0]["speculative_tokens"] == 0)
        assert causes(site.router.explain(body)["computed"]) == {unreported}

    assert causes_of_request(len(DOCUMENT)) == set()
    wait_for_explanation()
    assert causes_of_request(None) == {unreported}
    wait_for_explanation()
    assert causes_of_request(len(DOCUMENT)) == {"evicted"}


@pytest.mark.parametrize("kind", WITH_STORE)
def test_hit_on_another_engine_earns_the_store_credit(today: Testbed, kind: str) -> None:
    (first, settings), (second, _) = WITH_STORE[kind](), WITH_STORE[kind]()
    index = today.index()
    sockets = {engine: EventSocket() for engine in (first, second)}
    today.agent(index, [{"url": engine.url, "events": {"endpoint": each.endpoint}, **settings} for engine, each in sockets.items()])
    router = today.router_of(index, [first, second])

    def use_only(engine: MockEngine, cached: int) -> None:
        usage = {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": cached}}
        engine.routes["/v1/completions"] = lambda _: Reply(200, {"choices": [{"text": "x"}], "usage": usage})
        for each in sockets:
            today.run("drain", each.url, "--index", index, *["--undo"] * (each is engine))
        eligible = lambda: [worker["engine_url"] for worker in router.status()["workers"] if worker["eligible"]]  # noqa: E731
        wait_until("only one engine gets requests", lambda: eligible() == [engine.url])

    def move(seed: int) -> tuple[int, int]:
        """Returns the inferred tokens of a second turn on the other engine, and its predicted hit."""
        prompt = tokens(seed, PROMPT_TOKENS)
        use_only(first, 0)
        predicted_and_cached(router, prompt)
        use_only(second, PROMPT_TOKENS)
        prompt += tokens(seed + 100, BLOCK)
        rows = router.explain({"model": "m", "prompt": prompt})["candidates"]
        [inferred] = [row["inferred_tokens"] for row in rows if row["worker"].startswith(second.url)]
        return inferred, predicted_and_cached(router, prompt)[0]

    assert move(1) == (0, 0)
    assert move(2) == (PROMPT_TOKENS, PROMPT_TOKENS)
