"""Unmodified clients get through Envoy what they get through the proxy."""

import json
import random
from types import SimpleNamespace

import anthropic
import client
import openai
import pytest
from gateway import STYLES
from mock_engine import MockEngine, Reply
from pickers import PICKER, await_idle, metric
from testkit import wait_until

HELLO = {"model": "m", "max_tokens": 12, "messages": [{"role": "user", "content": "Hello"}]}


def messages(request):
    """`/v1/messages` as vLLM answers it, with a fixed text."""
    usage, block = {"input_tokens": 9, "output_tokens": 2}, {"type": "text", "text": "Hi there"}
    message = {"id": "1", "type": "message", "role": "assistant", "model": "claude", "content": [block], "usage": usage}
    if not request.json().get("stream"):
        return Reply(200, message | {"stop_reason": "end_turn"})
    events = [
        {"type": "message_start", "message": message | {"content": []}},
        {"type": "content_block_start", "index": 0, "content_block": block | {"text": ""}},
        *({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": text}} for text in ("Hi", " there")),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage},
        {"type": "message_stop"},
    ]
    text = "".join(f"event: {each['type']}\ndata: {json.dumps(each)}\n\n" for each in events)
    return Reply(200, text, {"content-type": "text/event-stream"})


@pytest.fixture(scope="module")
def fleet(shared_site):
    engines = [shared_site.engine() for _ in range(3)]
    mock = MockEngine("claude", routes={"/v1/messages": messages})
    router = shared_site.cluster(engines, picker=PICKER, access_log=True, engine=[{"url": mock.url}])
    router.wait_for([mock])
    wait_until("exact tokens", lambda: router.explain(HELLO)["degraded"] is None)
    return SimpleNamespace(router=router, urls=shared_site.envoy([router], [*engines, mock]).urls | {"proxy": router.url})


@pytest.mark.parametrize("style", [*STYLES, "streamed"])
def test_openai(fleet, style):
    sdk, direct = (openai.OpenAI(base_url=f"{fleet.urls[name]}/v1", api_key="none", max_retries=0) for name in (style, "proxy"))
    assert {model.id for model in sdk.models.list()} == {"m", "claude"}
    text = direct.chat.completions.create(**HELLO).choices[0].message.content
    assert text and sdk.chat.completions.create(**HELLO).choices[0].message.content == text
    chunks = list(sdk.chat.completions.create(**HELLO, stream=True))
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == text
    assert not any(chunk.usage for chunk in chunks), "the usage that only the router asked for reaches the client"
    assert list(sdk.chat.completions.create(**HELLO, stream=True, stream_options={"include_usage": True}))[-1].usage.completion_tokens == 12
    with pytest.raises(openai.NotFoundError, match="no engine serves the model `other`"):
        sdk.chat.completions.create(**HELLO | {"model": "other"})
    await_idle(fleet.router)


@pytest.mark.parametrize("style", STYLES)
def test_anthropic(fleet, style):
    sdk = anthropic.Anthropic(base_url=fleet.urls[style], api_key="none", max_retries=0)
    assert sdk.messages.create(**HELLO | {"model": "claude"}).content[0].text == "Hi there"
    with sdk.messages.stream(**HELLO | {"model": "claude"}) as stream:
        assert list(stream.text_stream) == ["Hi", " there"] and stream.get_final_message().stop_reason == "end_turn"
    with pytest.raises(anthropic.NotFoundError) as refused:
        sdk.messages.create(**HELLO | {"model": "other"})
    assert refused.value.body["type"] == "error"
    await_idle(fleet.router)


def test_cached_share_is_that_of_the_proxy(fleet):
    def cached_tokens(name):
        rng, cached = random.Random(name), []
        prompts = [[rng.randrange(5, 400) for _ in range(480)] for _ in range(6)]
        for length in (160, 320, 480):
            for prompt in prompts:
                body = {"model": "m", "prompt": prompt[:length], "max_tokens": 1, "stream": True, "stream_options": {"include_usage": True}}
                events = client.post(f"{fleet.urls[name]}/v1/completions", body).body
                cached.append(int(events.split(b'"cached_tokens":')[1].split(b"}")[0].split(b",")[0]))
        return cached

    for name in ("proxy", *STYLES):
        counted = metric(fleet.router, "cached_tokens_total")
        assert cached_tokens(name) == [0] * 6 + [160] * 6 + [320] * 6, name
        await_idle(fleet.router)
        assert metric(fleet.router, "cached_tokens_total") - counted == 6 * 480, f"{name}: the router hasn't read all outcomes"


def test_operators_see_the_request(fleet):
    response = client.post(f"{fleet.urls['header']}/v1/chat/completions", HELLO, {"x-request-id": "seen-1", "x-cairn-debug": "1"})
    assert response.headers["x-request-id"] == "seen-1"
    assert "x-cairn-worker" not in response.headers, "a gateway on the router's host makes its clients operators"
    assert b"seen-1" in client.get(f"{fleet.router.url}/cairn/decisions").body
    wait_until("the access log", lambda: any("seen-1" in line and "status=200" in line for line in fleet.router.role.text().splitlines()))
    for path in ("/cairn/status", "/metrics", "/reset_prefix_cache"):
        assert client.get(fleet.urls["header"] + path).status == 404
    assert client.post(f"{fleet.urls['header']}/v1/load_lora_adapter", {}).status == 403
