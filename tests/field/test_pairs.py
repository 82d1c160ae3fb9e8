"""Clients of a disaggregated fleet get what one engine would give them."""

import json

import pytest
from mock_engine import MockEngine, Reply, Request, Route, events, sglang
from testbed import Router, Testbed

BODY = {"model": "m", "prompt": "a question", "max_tokens": 5}


def vllm_pair(bed: Testbed, prefill: Route, decode: dict[str, Route], **settings: object) -> Router:
    """A pair with vLLM's protocol. Its decode engine says that it is SGLang's, so the router disaggregates every request."""
    engines = [MockEngine("m", routes=dict.fromkeys(decode, prefill)), sglang(disaggregation_mode="decode")]
    engines[1].routes |= decode
    paired = {"events": "off", "revision": "a", "revision_only": True}
    return bed.cluster(engines, [{"role": "prefill", **paired, **settings}, paired])


@pytest.mark.parametrize(("details", "expected"), [({"cached_tokens": 48}, 48), (None, 0)])
def test_mooncake_reports_the_cache_hit_of_the_prefill(today: Testbed, details: object, expected: int) -> None:
    def response(details: object) -> Reply:
        usage = {"prompt_tokens": 100, "completion_tokens": 1, "prompt_tokens_details": details}
        return Reply(200, {"choices": [{"text": "x"}], "usage": usage, "kv_transfer_params": None})

    def decode(request: Request) -> Reply:
        return response({"cached_tokens": request.json()["kv_transfer_params"].get("remote_prefill_cached_tokens", 99)})

    bootstrap = MockEngine(routes={"/query": lambda _: Reply(200, {"0": {"engine_id": "p"}})})
    router = vllm_pair(today, lambda _: response(details), {"/v1/completions": decode}, bootstrap=bootstrap.url.removeprefix("http://"))
    assert router.complete(BODY).json()["usage"]["prompt_tokens_details"] == {"cached_tokens": expected}


def test_several_choices_go_to_an_aggregated_sglang(today: Testbed) -> None:
    engines = [sglang(disaggregation_mode=mode) for mode in ("prefill", "decode", "null")]
    # Its load makes the pair cheaper.
    page = 'sglang:num_running_reqs{dp_rank="0"} 60\nsglang:num_queue_reqs{dp_rank="0"} 200\n'
    engines[2].routes["/metrics"] = lambda _: Reply(200, page, {"content-type": "text/plain"})
    router = today.cluster(engines, [{"events": "off"}] * 3, queue={"enabled": False})
    body = {**BODY, "prompt": list(range(1, 2_000))}
    today.eventually("the pair is chosen", 0, lambda: router.explain(body)["decode"] is not None)
    assert router.complete({**body, "n": 2}).status == 200
    assert [len(engine.completions()) for engine in engines] == [0, 0, 1]


KEPT = {"do_remote_decode": True, "remote_block_ids": [[1, 2]], "remote_host": "127.0.0.9", "remote_port": 5600}


def pinning_pair(bed: Testbed) -> Router:
    """Its decode engine has NIXL's `bidirectional_kv_xfer`."""

    def decode(request: Request) -> Reply:
        response = {"choices": [{"text": "x", "finish_reason": "length"}], "kv_transfer_params": KEPT, "id": "a"}
        return events(response) if request.json()["stream"] else Reply(200, response)

    prefilled = Reply(200, {"choices": [{"text": "x"}], "kv_transfer_params": {"do_remote_prefill": True}})
    return vllm_pair(bed, lambda _: prefilled, {"/v1/completions": decode})


def test_clients_get_no_address_of_a_decode_engine(today: Testbed) -> None:
    router = pinning_pair(today)
    for stream in (False, True):
        first = router.complete({**BODY, "stream": stream}).body.removeprefix(b"data: ").splitlines()[0]
        assert json.loads(first) == {"choices": [{"text": "x", "finish_reason": "length"}], "kv_transfer_params": {}, "id": "a"}
    assert router.role.text().count("bidirectional_kv_xfer") == 1


def test_pinned_blocks_are_a_finding(today: Testbed) -> None:
    router = pinning_pair(today)

    def found() -> list[str]:
        return [finding["change"] for finding in router.status()["findings"] if finding["check"] == "blocks_pinned"]

    assert not found()
    assert router.complete({**BODY, "stream": False}).status == 200
    [change] = found()
    assert "bidirectional_kv_xfer" in change
