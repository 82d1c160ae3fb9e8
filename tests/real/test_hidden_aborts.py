"""Tests how real vLLM reports an abort in the APIs without finish reasons, and what the router makes of that."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import MODEL, Engine, Process, call, call_json, free_ports, wait_until
from testkit import cairn_binary

pytestmark = pytest.mark.soak

BODIES = {
    "/v1/messages": {"messages": [{"role": "user", "content": "a"}], "max_tokens": 8_000},
    "/v1/responses": {"input": "a", "max_output_tokens": 8_000},
}


@pytest.fixture(scope="module")
def engine(start, tmp_path_factory):
    return start(Engine("engine", tmp_path_factory.mktemp("engine"), one_layer=True)).wait()


@pytest.fixture(scope="module")
def router(start, tmp_path_factory, engine):
    [port], config = free_ports(1), tmp_path_factory.mktemp("router") / "router.toml"
    url = f"http://127.0.0.1:{port}"
    config.write_text(f'listen = "127.0.0.1:{port}"\n[[engine]]\nurl = "{engine.url}"\n')
    start(Process("router", [cairn_binary(), "router", "--config", config], config.parent))
    wait_until("the engine", lambda: any(worker["eligible"] for worker in call_json(url + "/cairn/status")["workers"]))
    return url


def aborted(engine, url, path, is_streamed):
    """Status and body of a response that the engine aborts after its first tokens."""
    before = engine.metric("vllm:generation_tokens_total")
    with ThreadPoolExecutor(1) as pool:
        sent = pool.submit(call, url + path, BODIES[path] | {"model": MODEL, "temperature": 0, "stream": is_streamed})
        wait_until("some tokens", lambda: engine.metric("vllm:generation_tokens_total") > before + 20)
        call_json(engine.url + "/abort_requests", {})
        status, _, body = sent.result()
    return status, body


@pytest.mark.parametrize("is_streamed", [False, True])
def test_aborted_message_is_an_error(engine, router, is_streamed):
    status, body = aborted(engine, router, "/v1/messages", is_streamed)
    assert status == (200 if is_streamed else 502) and b"engine_aborted" in body and b"message_stop" not in body, body[-500:]


def test_vllm_calls_an_aborted_response_completed(engine):
    """If this fails, update the limits in docs/failures.md."""
    status, body = aborted(engine, engine.url, "/v1/responses", is_streamed=False)
    assert status == 200 and b'"status":"completed"' in body and b"abort" not in body and b"cancelled" not in body, body[-500:]
