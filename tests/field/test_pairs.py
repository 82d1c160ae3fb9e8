"""Clients of a disaggregated fleet get what one engine would give them."""

import json
import re
import secrets

import client
import pytest
from faulty_engine import body
from mock_engine import MockEngine, Reply, Request, Route, events, sglang
from testbed import Router, Testbed

BODY = {"model": "m", "prompt": "a question", "max_tokens": 5}


def splits(router: Router) -> set[str]:
    """The results with which disaggregated requests have ended."""
    return set(re.findall(r'splits_total\{reason="(\w+)"\} [1-9]', client.get(f"{router.url}/metrics").body.decode()))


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


def test_choices_and_logprobs_go_to_an_aggregated_sglang(today: Testbed) -> None:
    engines = [sglang(disaggregation_mode=mode) for mode in ("prefill", "decode", "null")]
    # Its load makes the pair cheaper.
    page = 'sglang:num_running_reqs{dp_rank="0"} 60\nsglang:num_queue_reqs{dp_rank="0"} 200\n'
    engines[2].routes["/metrics"] = lambda _: Reply(200, page, {"content-type": "text/plain"})
    router = today.cluster(engines, [{"events": "off"}] * 3, queue={"enabled": False})
    body = {**BODY, "prompt": list(range(1, 2_000))}
    today.eventually("the pair is chosen", 0, lambda: router.explain(body)["decode"] is not None)
    assert router.complete({**body, "n": 2}).status == 200
    assert [len(engine.completions()) for engine in engines] == [0, 0, 1]
    assert router.complete({**body, "echo": True, "logprobs": 1}).status == 200
    assert [len(engine.completions()) for engine in engines] == [0, 0, 2]


def test_prompt_logprobs_go_to_another_pool_of_the_model(today: Testbed) -> None:
    engines = [sglang(disaggregation_mode=mode) for mode in ("prefill", "decode", "null")]
    router = today.cluster(engines, [{"events": "off", "pool": pool} for pool in "aab"])
    assert router.complete({**BODY, "echo": True, "logprobs": 1}).status == 200
    assert [len(engine.completions()) for engine in engines] == [0, 0, 1]


def test_sglang_pair_rejects_outputs_of_the_prefill(today: Testbed) -> None:
    engines = [sglang(disaggregation_mode=mode) for mode in ("prefill", "decode")]
    native, text, chat = "/generate", "/v1/completions", "/v1/chat/completions"
    bodies = {native: {"input_ids": [7] * 10, "return_logprob": True}, text: BODY, chat: {"messages": [{"role": "user", "content": "a"}]}}
    for engine in engines:
        engine.routes |= dict.fromkeys(bodies, engine.complete)
    router = today.cluster(engines, [{"events": "off"}] * 2)
    # An error names the first field.
    for path, more, status in [
        (native, {"logprob_start_len": -1}, 200),
        (native, {"logprob_start_len": 8}, 400),
        (native, {"logprob_start_len": 9}, 200),
        (native, {"logprob_start_len": 9, "image_data": "AAAA"}, 400),
        (native, {"logprob_start_len": 0, "return_logprob": False}, 200),
        (native, {"logprob_start_len": [-1, 0], "input_ids": [[7, 8]] * 2}, 400),
        (native, {"logprob_start_len": [-1, -1], "input_ids": [[7, 8]] * 2}, 200),
        (native, {"token_ids_logprob": [5]}, 400),
        (native, {"return_routed_experts": True, "routed_experts_start_len": 9}, 400),
        (native, {"return_routed_experts": True, "routed_experts_start_len": 10}, 200),
        (native, {"return_indexer_topk": True}, 400),
        (native, {"return_hidden_states": True}, 400),
        (native, {"return_hidden_states": "last"}, 200),
        (text, {"echo": True, "logprobs": 5, "stream": True}, 400),
        (text, {"echo": True}, 200),
        (text, {"logprobs": 5}, 200),
        (chat, {"return_routed_experts": "true"}, 400),
        (chat, {"return_routed_experts": False, "return_hidden_states": True}, 200),
        (chat, {"return_hidden_states": True, "max_tokens": 1}, 400),
    ]:
        response = client.post(router.url + path, {"model": "m", **bodies[path], **more})
        assert response.status == status, (more, str(response))
        assert status == 200 or response.json()["error"]["param"] == next(iter(more))


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/responses", "/v1/messages"])
def test_cache_writes_of_the_decode_show_a_failed_transfer(today: Testbed, path: str) -> None:
    written = 1_500

    def respond(request: Request) -> Reply:
        """With the usage of vLLM 0.36, which computes a prompt again without an error."""
        usage = {
            "/v1/chat/completions": {"completion_tokens": 1, "prompt_tokens_details": {"created_cache_tokens": written}},
            "/v1/responses": {"output_tokens": 1, "input_tokens_details": {"cache_write_tokens": written}},
            "/v1/messages": {"output_tokens": 1, "cache_creation_input_tokens": written},
        }
        is_prefill = request.json()["kv_transfer_params"].get("do_remote_decode")
        return Reply(200, {"usage": usage[path], "kv_transfer_params": {"do_remote_prefill": True} if is_prefill else None})

    router = vllm_pair(today, respond, {path: respond})

    def is_broken() -> bool:
        turns = [{"role": "user", "content": secrets.token_hex(3_000)}]
        response = client.post(router.url + path, {"model": "m", "input" if "responses" in path else "messages": turns, "max_tokens": 5})
        assert response.status == 200, response
        return any(found["check"] == "path_broken" for found in router.status()["findings"])

    today.eventually("the path is named", 0, is_broken, pause=0.5)
    assert splits(router) == {"transfer_failed"}
    written = 16
    today.eventually("the finding ends", 0, lambda: not is_broken(), pause=0.5)
    assert splits(router) == {"transfer_failed", "done"}


def test_split_that_the_decode_engine_rejects_is_not_done(today: Testbed) -> None:
    prefilled = Reply(200, {"choices": [{"text": "x"}], "kv_transfer_params": {"do_remote_prefill": True}})
    router = vllm_pair(today, lambda _: prefilled, {"/v1/completions": lambda _: Reply(400, {"error": {"message": "no"}})})
    assert router.complete(BODY).status == 400 and splits(router) == {"decode_refused"}


@pytest.mark.parametrize(
    ("path", "aborted", "status"),
    [
        ("/v1/completions", {"choices": [{"text": "", "finish_reason": "abort"}]}, 200),
        ("/v1/messages", {"type": "message", "content": [{"type": "text", "text": ""}]}, 409),
        ("/v1/responses", {"status": "completed", "output": []}, 409),
    ],
)
def test_trainer_hears_of_an_aborted_prefill(today: Testbed, path: str, aborted: dict[str, object], status: int) -> None:
    """Status 409 stands for the abort in the APIs that can't express one."""
    prefill = MockEngine("m", routes={path: lambda _: Reply(200, aborted | {"usage": {"output_tokens": 0}})})
    decode = sglang(disaggregation_mode="decode")
    paired = {"events": "off", "revision": "a", "revision_only": True}
    router = today.cluster([prefill, decode], [{"role": "prefill", **paired}, paired], training={"enabled": True})

    response = client.post(router.url + path, BODY if status == 200 else body(path, "a question"))
    assert response.status == status, response
    assert response.json()["choices"][0]["finish_reason"] == "abort" if status == 200 else "aborted" in response.json()["error"]["message"]
    assert [sum(b"a question" in request.body for request in engine.seen if request.path == path) for engine in (prefill, decode)] == [1, 0]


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
