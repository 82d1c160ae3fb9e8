"""A disaggregated pool answers the requests that need no prefill/decode pair."""

import client
import pytest
from mock_engine import MockEngine, Reply, sglang
from testbed import Testbed
from testkit import wait_until

POSTS = ("/tokenize", "/v1/tokenize", "/detokenize", "/v1/messages/count_tokens", "/parse_function_call", "/v1/responses/resp_1/cancel")
GETS = ("/model_info", "/get_model_info", "/v1/responses/resp_1")


def engine(family: str, role: str) -> MockEngine:
    mock = sglang(disaggregation_mode=role) if family == "sglang" else MockEngine()
    mock.routes |= dict.fromkeys(POSTS + GETS, lambda _: Reply(200, {"role": role}))
    return mock


@pytest.mark.parametrize("family", ["sglang", "vllm"])
@pytest.mark.parametrize(("roles", "answering"), [(("prefill", "decode"), "decode"), (("decode",), "decode"), (("prefill",), "prefill")])
def test_one_engine_of_any_role_answers(today: Testbed, family: str, roles: tuple[str, ...], answering: str) -> None:
    engines = [engine(family, role) for role in roles]
    router = today.cluster(engines, [{"role": role, "events": "off"} for role in roles])
    responses = {path: client.post(router.url + path, {"model": "m", "prompt": "hello"}) for path in POSTS}
    responses |= {path: client.get(router.url + path) for path in GETS}
    assert {path: response.json() for path, response in responses.items()} == dict.fromkeys(responses, {"role": answering})


def test_prefill_engine_answers_while_decode_drains(today: Testbed) -> None:
    engines, index = [engine("sglang", role) for role in ("prefill", "decode")], today.index()
    today.agent(index, [{"url": each.url, "events": "off"} for each in engines])
    router = today.router_of(index, engines)
    # The model still runs only on a pair.
    assert client.post(f"{router.url}/v1/score", {"model": "m"}).status == 503
    today.run("drain", "--index", index, engines[1].url)
    wait_until("the prefill engine answers", lambda: client.get(f"{router.url}/model_info").json() == {"role": "prefill"})
