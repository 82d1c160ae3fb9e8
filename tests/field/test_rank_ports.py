"""SGLang's Rust front end has a port for each data-parallel rank. Each port describes all ranks, and serves only its own."""

from urllib.parse import urlsplit

import pytest
from mock_engine import MockEngine, Reply, sglang
from predictions import tokens
from testbed import Testbed

RANKS = 3


def listeners(mode: str, attention: bool = True) -> list[MockEngine]:
    table: list[object] = []
    engines = []
    for rank in range(RANKS):
        own = {"dp_rank": rank, "dp_size": RANKS, "nnodes": 1, "enable_dp_attention": attention, "node_listeners": table}
        engines.append(sglang(disaggregation_mode=mode, dp_size=1 if attention else RANKS, deployment_info=own))
        table.append({"port_offset": rank, "dp_rank": rank, "http_port": urlsplit(engines[-1].url).port})
    return engines


def test_pairs_meet_at_the_rank_of_the_prefill_port(today: Testbed) -> None:
    prefills, decodes = listeners("prefill"), listeners("decode")
    router = today.cluster(prefills + decodes, [{"events": "off"}] * 2 * RANKS)
    assert len(router.status()["workers"]) == 2 * RANKS
    seeds = iter(range(1_000))

    def uses_all_ranks() -> bool:
        assert router.complete({"model": "m", "prompt": tokens(next(seeds), 640), "max_tokens": 5}).status == 200
        return all(engine.completions() for engine in prefills)

    today.eventually("all prefill ranks get requests", 0, uses_all_ranks)
    for rank, engine in enumerate(prefills):
        for request in engine.completions():
            assert (request.json()["disagg_prefill_dp_rank"], request.json()["bootstrap_room"] % RANKS) == (rank, rank)
    assert not any("x-data-parallel-rank" in request.headers for engine in prefills + decodes for request in engine.completions())


def test_completion_with_two_choices_is_rejected_at_once(today: Testbed) -> None:
    engines = listeners("prefill") + listeners("decode")
    router = today.cluster(engines, [{"events": "off"}] * len(engines))
    response = router.complete({"model": "m", "prompt": tokens(1, 640), "max_tokens": 5, "n": 2})
    assert (response.status, response.json()["error"]["param"]) == (400, "n")
    assert not any(engine.completions() for engine in engines)
    assert router.reaches(engines) and router.status()["reservations"] == 0


@pytest.mark.parametrize("attention", [True, False])
def test_ports_are_a_group_only_with_attention_ranks(today: Testbed, attention: bool) -> None:
    first, second = listeners("null", attention), listeners("null", attention)
    router = today.cluster(first + second, [{"events": "off"}] * 2 * RANKS)
    status = router.status()
    groups = {worker["engine_url"]: worker["group"] for worker in status["workers"]}
    names = [{groups[engine.url] for engine in ports} for ports in (first, second)]
    assert [len(each) for each in names] == [1, 1] and (names[0] != names[1]) == attention, groups
    assert not [finding for finding in status["findings"] if finding["check"].startswith("lockstep")]


def test_port_without_metrics_reports_its_load(today: Testbed) -> None:
    engines = listeners("null")
    load = {"dp_rank": 2, "num_running_reqs": 7, "num_waiting_reqs": 0, "token_usage": 0.5}
    engines[2].routes["/v1/loads"] = lambda _: Reply(200, {"loads": [load]})
    router = today.cluster(engines, [{"events": "off"}] * RANKS)

    def loads() -> dict[str, int]:
        return {worker["engine_url"]: worker["in_flight"] for worker in router.status()["workers"]}

    today.eventually("the load of the last rank", 0, lambda: [loads()[engine.url] for engine in engines] == [0, 0, 7])
