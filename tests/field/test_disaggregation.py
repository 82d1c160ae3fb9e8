"""Prefill and decode on separate engines."""

import json
import threading

import pytest
from client import connect, get
from collections.abc import Iterator
from concurrent.futures import Future
from client import post
from mock_engine import MockEngine, Reply, Request, answer_after, sglang, vllm_metrics
from predictions import tokens
from testbed import Router, Testbed
from testkit import HANG_SECONDS, wait_until

RANKS = 4


def sglang_cluster(bed: Testbed, prefills: int, ranks: int) -> tuple[Router, list[MockEngine]]:
    """Prefill engines and one decode engine of SGLang, which serve every request together."""
    engines = [sglang(disaggregation_mode="prefill", disaggregation_bootstrap_port=8998, dp_size=ranks) for _ in range(prefills)]
    engines.append(sglang(disaggregation_mode="decode", dp_size=1))
    return bed.cluster(engines, [{"events": "off"}] * len(engines)), engines


@pytest.mark.parametrize("has_head", [False, True])
def test_sglang_prefill_outlasts_the_first_output_of_a_list(today: Testbed, has_head: bool) -> None:
    """A prefill engine aborts the remaining prompts if its client leaves."""
    router, (prefill, decode) = sglang_cluster(today, prefills=1, ranks=1)
    began = threading.Event()
    has_left: Future[bool] = Future()

    def compute(request: Request) -> Iterator[str]:
        began.set()
        has_left.set_result(request.has_client_left(1))
        yield "data: [DONE]\n\n"

    def generate(_: Request) -> Iterator[str]:
        began.wait(HANG_SECONDS)
        yield 'data: {"index": 0, "text": "a"}\n\n'
        has_left.result(HANG_SECONDS)
        yield 'data: {"index": 1, "text": "b"}\n\ndata: [DONE]\n\n'

    headers = {"content-type": "text/event-stream"}
    prefill.routes["/generate"] = lambda request: Reply(200, compute(request) if has_head else "".join(compute(request)), headers)
    decode.routes["/generate"] = lambda request: Reply(200, generate(request), headers)
    response = post(f"{router.url}/generate", {"text": ["one", "two"], "stream": True})
    assert b'"b"' in response.body and not has_left.result()


def test_sglang_room_names_the_rank_of_the_prefill(bed: Testbed) -> None:
    router, engines = sglang_cluster(bed, prefills=1, ranks=RANKS)
    for seed in range(12):
        response = router.complete({"model": "m", "prompt": tokens(seed, 640), "max_tokens": 5})
        assert response.status == 200, response
    for request in engines[0].completions():
        body = request.json()
        meets_at = body.get("disagg_prefill_dp_rank", body["bootstrap_room"] % RANKS)
        assert request.headers["x-data-parallel-rank"] == str(meets_at), (
            f"rank {request.headers['x-data-parallel-rank']}, room of {meets_at}"
        )


def test_cold_prompts_use_all_idle_prefill_engines(bed: Testbed) -> None:
    router, engines = sglang_cluster(bed, prefills=4, ranks=1)
    idle = {"model": "m", "prompt": tokens(32, 640), "max_tokens": 5}
    # The router assumes a short queue at engines whose load it doesn't know yet.
    wait_until(
        "the load of all engines is known",
        lambda: all(worker["queue_ms"] == 0 for worker in router.explain(idle)["candidates"]),
    )
    for seed in range(32):
        router.complete({"model": "m", "prompt": tokens(seed, 640), "max_tokens": 5})
    counts = [len(engine.completions()) for engine in engines[:4]]
    assert max(counts) < 16, counts


def test_engines_with_different_block_sizes_are_not_paired(bed: Testbed) -> None:
    sizes = (16, 16, 64)
    engines = []
    for mode, size in zip(("prefill", "decode", "decode"), sizes, strict=True):
        engines.append(sglang(disaggregation_mode=mode, disaggregation_bootstrap_port=8998, page_size=size))
        engines[-1].routes["/v1/completions"] = answer_after(0.1)
    router = bed.cluster(engines, [{"events": "off"}] * 3)
    # Several at once, so that the load would lead to both decode engines.
    for wave in range(4):
        prompts = [tokens(10 * wave + n, 900) for n in range(4)]
        router.complete_all([{"model": "m", "prompt": prompt, "max_tokens": 5} for prompt in prompts], 0.001)
    pairs: dict[int, set[int]] = {}
    for engine, size in zip(engines, sizes, strict=True):
        for request in engine.completions():
            pairs.setdefault(request.json()["bootstrap_room"], set()).add(size)
    assert all(len(pair) == 1 for pair in pairs.values()), f"block sizes of each pair: {list(pairs.values())}"


def test_several_sequences_are_served_by_one_engine(bed: Testbed) -> None:
    def prefill(_: Request) -> Reply:
        params = {
            "do_remote_prefill": True,
            "do_remote_decode": False,
            "remote_engine_id": "p",
            "remote_block_ids": [[1, 2]],
        }
        return Reply(200, {"choices": [{"text": "x"}], "kv_transfer_params": params})

    def decode(request: Request) -> Reply:
        body = request.json()
        if body.get("n", 1) > 1 and (body.get("kv_transfer_params") or {}).get("do_remote_prefill"):
            # The first sequence fetches the blocks, and the prefill engine frees them.
            return Reply(500, {"error": {"message": "KV load failed", "code": 500}})
        return Reply(200, {"choices": [{"text": "x"}]})

    # The decode engine has so much to do that the router splits requests.
    loads = vllm_metrics(), vllm_metrics(running=60, waiting=20)
    engines = [
        MockEngine("m", routes={"/v1/completions": route, "/metrics": load}) for route, load in zip((prefill, decode), loads, strict=True)
    ]
    router = bed.cluster(engines, [{"role": "prefill", "events": "off"}, {"role": "decode", "events": "off"}])
    body = {"model": "m", "prompt": tokens(1, 4_000), "max_tokens": 5}
    wait_until("requests are split", lambda: router.explain(body)["decode"] is not None)
    response = router.complete({**body, "n": 2})
    assert response.status == 200, response


def test_rejected_decode_frees_the_blocks_of_its_prefill(bed: Testbed) -> None:
    prefill, decode = bed.engine(), bed.engine(events={"event_format": "sglang-0.5.23"})
    # A decode engine of SGLang serves no whole requests, so every request is split.
    paired = {"revision": "a", "revision_only": True}
    router = bed.cluster([prefill, decode], [{"role": "prefill", **paired}, {"role": "decode", **paired}])
    # Only the decode engine gets the invalid field.
    response = router.complete({"model": "m", "prompt": tokens(1, 900), "max_tokens": 5, "min_tokens": -1})
    assert response.status == 400, response

    def is_free() -> bool:
        rank = get(f"{prefill.url}/sim/state").json()["ranks"][0]
        assert rank["steps"] > 0, "the prefill engine computed nothing"
        return bool(rank["held"] == 0)

    bed.eventually("the blocks are free", 10, is_free, pause=0.2)


@pytest.mark.parametrize("slow_path", ["/query", "/v1/completions"])
def test_blocks_are_freed_after_the_client_has_left(today: Testbed, slow_path: str) -> None:
    """The client leaves while the router queries Mooncake's bootstrap server, or before the decode engine rejects the request."""
    arrived, has_left = threading.Event(), threading.Event()
    replies = {"/query": Reply(200, {"0": {"engine_id": "p"}}), "/v1/completions": Reply(400, {"error": {"message": "1 validation error"}})}

    def reply(request: Request) -> Reply:
        if request.path == slow_path:
            arrived.set()
            has_left.wait(HANG_SECONDS)
        return replies[request.path]

    prefill, bootstrap = MockEngine("m"), MockEngine("m", routes={"/query": reply})
    decode = MockEngine("m", routes={"/v1/completions": reply, "/metrics": vllm_metrics(running=60, waiting=20)})
    sections = [{"role": "prefill", "bootstrap": bootstrap.url.removeprefix("http://")}, {"role": "decode"}]
    router = today.cluster([prefill, decode], [{**section, "events": "off"} for section in sections])
    body = {"model": "m", "prompt": tokens(1, 4_000), "max_tokens": 5}
    wait_until("requests are split", lambda: router.explain(body)["decode"] is not None)
    connection = connect(router.url)
    connection.request("POST", "/v1/completions", json.dumps(body), {"content-type": "application/json"})
    assert arrived.wait(HANG_SECONDS)
    connection.close()
    wait_until("the router has ended the request", lambda: router.status()["reservations"] == 0)
    has_left.set()

    def released() -> list[str]:
        bodies = [request.json() for request in decode.completions()]
        return [each["kv_transfer_params"]["transfer_id"] for each in bodies if each["model"] != "m"]

    assert wait_until("the release", released) == [prefill.completions()[0].json()["kv_transfer_params"]["transfer_id"]]
