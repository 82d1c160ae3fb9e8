"""Models with window or state layers: what passes between engine, agent, index and router for them."""

from typing import Any

import client
import pytest
from event_socket import EventSocket, stored
from mock_engine import MockEngine, Reply, sglang
from predictions import known, predicted_and_cached, tokens
from testbed import Router, Testbed
from testkit import wait_until

BLOCK = 256
UNIT = 32


def vllm(bed: Testbed, labels: str) -> tuple[Router, EventSocket, str]:
    """A cluster with one engine, whose cache has these labels. Also returns the index."""
    events, index = EventSocket(), bed.index()
    page = Reply(200, f'vllm:cache_config_info{{engine="0",{labels}}} 1.0\n', {"content-type": "text/plain"})
    engine = MockEngine(routes={"/metrics": lambda _: page})
    bed.agent(index, [{"url": engine.url, "events": {"endpoint": events.endpoint}}])
    wait_until("the agent follows the engine", events.has_subscriber)
    return bed.router_of(index, [engine]), events, index


def of_group(event: dict[str, object], group: int, kind: str) -> dict[str, object]:
    return event | {"group_idx": group, "kv_cache_spec_kind": kind}


def findings(router: Router) -> dict[str, str]:
    return {finding["check"]: finding["problem"] for finding in router.status()["findings"]}


def reasons(router: Router, prompt: list[int]) -> list[str]:
    return [each["why"] for each in router.explain({"model": "m", "prompt": prompt})["candidates"][0]["why_zero"]]


def test_tail_of_a_prompt_is_a_hit_with_a_match_unit(today: Testbed) -> None:
    router, events, index = vllm(today, f'block_size="{BLOCK}",num_gpu_blocks="1000"')
    rounds = iter(range(1, 1_000))

    def knows_tail() -> bool:
        number = next(rounds)
        prompt, first, end = tokens(number, 2 * BLOCK + 100), 10 * number, 2 * BLOCK + 3 * UNIT
        predicted_and_cached(router, prompt)
        tail = stored([first + 3], first + 2, prompt[end - UNIT : end], UNIT)
        blocks = stored([first, first + 1], None, prompt[: 2 * BLOCK], BLOCK)
        events.publish(of_group(tail, 0, "mamba"), of_group(blocks, 1, "mla_attention"), of_group(tail, 1, "mla_attention"))
        earlier = [tokens(each, 2 * BLOCK + 100) + [7] * 50 for each in range(1, number)]
        return any(known(router, each) == end for each in earlier)

    today.eventually("a tail is known", 15, knows_tail, pause=0.3)
    assert today.workers(index)[0]["exact"]


def test_sglang_with_states_is_never_exact_and_learns_from_responses(today: Testbed) -> None:
    events, index, prompt = EventSocket(), today.index(), tokens(1, 1_024)
    config = {"publisher": "zmq", "endpoint": events.endpoint}
    engine = sglang(page_size=64, uses_mamba_radix_cache=True, kv_events_config=config)
    today.agent(index, [{"url": engine.url}])
    wait_until("the agent follows the engine", events.has_subscriber)
    router = today.router_of(index, [engine])
    events.publish(stored(range(1, 17), None, prompt, 64))
    today.eventually("the request's end is known", 10, lambda: known(router, prompt + [7]) == 1_024)
    worker: Any = today.workers(index)[0]
    assert (worker["reason"], worker["inexact"]) == ("hybrid", "hidden_states")
    fork = prompt[:600] + [7] * 10
    assert reasons(router, fork) == ["no_state", "worker_inexact"]
    usage = {"prompt_tokens": len(fork), "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": 512}}
    engine.routes["/v1/completions"] = lambda _: Reply(200, {"choices": [{"text": "x"}], "usage": usage})
    today.eventually("the reported hit is predicted", 10, lambda: predicted_and_cached(router, fork) == (512, 512), pause=0.3)


def test_unknown_group_and_wrong_cache_size_are_findings(today: Testbed) -> None:
    router, events, index = vllm(today, 'block_size="4",num_gpu_blocks="500"')
    blocks = stored(range(1, 21), None, tokens(1, 20 * BLOCK), BLOCK)
    events.publish(of_group(blocks, 0, "mla_attention"), of_group(blocks, 1, "new_attention"))
    today.eventually("both are found", 10, lambda: {"cache_size", "cache_groups"} <= set(findings(router)))
    assert "2000 tokens" in findings(router)["cache_size"] and "128000" in findings(router)["cache_size"]
    assert "new_attention" in findings(router)["cache_groups"]
    assert today.workers(index)[0]["inexact"] == "unknown_group:new_attention"


def test_hits_with_a_drafter_are_predicted_after_two_misses(today: Testbed) -> None:
    router, events, index = vllm(today, f'block_size="{BLOCK}",num_gpu_blocks="1000"')
    document, window = tokens(0, 8 * BLOCK), {"kv_cache_spec_sliding_window": 2 * BLOCK}
    events.publish(of_group(stored(range(1, 9), None, document, BLOCK), 0, "full_attention"))
    # Only the first of these questions has computed the document.
    for number in (1, 2, 3):
        question, first = tokens(number, 4 * BLOCK), 10 * number
        blocks = of_group(stored(range(first, first + 4), 8, question, BLOCK), 0, "full_attention")
        events.publish(blocks, of_group(stored([first + 2, first + 3], 8, question, BLOCK), 1, "sliding_window") | window)
    today.eventually("the cause is named", 10, lambda: today.workers(index)[0]["inexact"] == "optional_window")
    today.eventually("the document is a hit", 10, lambda: known(router, document + tokens(4, 4 * BLOCK)) == 8 * BLOCK)


@pytest.mark.parametrize("reported", [0, 6 * BLOCK])
def test_worker_is_not_exact_while_its_hits_contradict(today: Testbed, reported: int) -> None:
    events, index, engine, document = EventSocket(), today.index(), MockEngine(), tokens(0, 4 * BLOCK)
    today.agent(index, [{"url": engine.url, "events": {"endpoint": events.endpoint}}])
    wait_until("the agent follows the engine", events.has_subscriber)
    router, seeds = today.router_of(index, [engine]), iter(range(1, 1_000))
    events.publish(stored(range(1, 65), None, document, 16))
    today.eventually("the document is known", 10, lambda: known(router, document + [7]) == len(document))

    def claim_after(requests: int, cached: int) -> str:
        usage = {"prompt_tokens": 8 * BLOCK, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": cached}}
        engine.routes["/v1/completions"] = lambda _: Reply(200, {"choices": [{"text": "x"}], "usage": usage})
        for _ in range(requests):
            assert predicted_and_cached(router, document + tokens(next(seeds), 4 * BLOCK)) == (len(document), cached)
        return str(router.status()["workers"][0]["claim"])

    assert claim_after(3, reported) == "exact"
    assert claim_after(4, reported) == "mispredicted"
    today.eventually("`cairn status` says so", 10, lambda: "degraded: mispredicted" in today.run("status", "--index", index))
    assert not today.workers(index)[0]["exact"]
    assert "than the router predicted" in today.run("doctor", "--index", index, "--router", router.url)
    assert claim_after(18, len(document)) == "exact"
    today.eventually("`cairn status` says so", 10, lambda: today.workers(index)[0]["exact"])


def test_size_in_tokens_wins_over_the_smallest_block(today: Testbed) -> None:
    router, _, _ = vllm(today, 'block_size="4",num_gpu_blocks="8000",kv_cache_size_tokens="512000"')
    assert client.get(f"{router.url}/cairn/fleet").json()["workers"][0]["gpu_capacity_tokens"] == 512_000
