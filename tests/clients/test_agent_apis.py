"""The SDKs of Anthropic and OpenAI use the quick start's simulated engines as coding agents do."""

import json
import urllib.request

import anthropic
import openai
import pytest

SYSTEM = "Change only what the task needs. " * 60
SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}}


def decision(url, request_id):
    with urllib.request.urlopen(f"{url}/cairn/decisions?id={request_id}") as page:
        return json.load(page)["decisions"][0]


def test_messages_stream_is_whole_and_next_turn_is_cached(url):
    client = anthropic.Anthropic(base_url=url, api_key="unused", max_retries=0)
    request = {"model": "cairn-demo", "system": SYSTEM, "tools": [{"name": "read", "input_schema": SCHEMA}]}
    turns = [{"role": "user", "content": "Read a.py."}]
    # Claude Code's limit.
    with client.messages.stream(**request, messages=turns, max_tokens=128_000) as stream:
        text, first, request_id = "".join(stream.text_stream), stream.get_final_message(), stream.request_id
    assert text and first.content[0].text == text and first.stop_reason == "end_turn"
    counted = client.messages.count_tokens(**request, messages=turns).input_tokens
    assert counted == first.usage.input_tokens + first.usage.cache_read_input_tokens == decision(url, request_id)["tokens"]

    turns += [{"role": "assistant", "content": text}, {"role": "user", "content": "And b.py?"}]
    second = client.messages.create(**request, messages=turns, max_tokens=2)
    assert (second.stop_reason, second.usage.output_tokens) == ("max_tokens", 2)
    assert second.usage.cache_read_input_tokens > counted / 2


@pytest.mark.parametrize("wrong", [{"model": "absent"}, {"max_tokens": 0}])
def test_errors_of_router_and_engine_have_the_request_id(url, wrong):
    client = anthropic.Anthropic(base_url=url, api_key="unused", max_retries=0)
    with pytest.raises(anthropic.APIStatusError) as raised:
        client.messages.create(**{"model": "cairn-demo", "max_tokens": 4, "messages": [{"role": "user", "content": "hi"}]} | wrong)
    assert raised.value.request_id == raised.value.response.headers["x-request-id"]
    assert raised.value.body["type"] == "error"


def test_responses_with_the_tools_of_codex_have_exact_ids(url):
    client = openai.OpenAI(base_url=f"{url}/v1", api_key="unused", max_retries=0)
    function = {"type": "function", "name": "read", "parameters": SCHEMA, "strict": False}
    tools = [function, {"type": "namespace", "name": "goals", "description": "", "tools": [function]}, {"type": "web_search"}]
    request = {"model": "cairn-demo", "tools": tools, "store": False}
    request["input"] = [{"role": "developer", "content": SYSTEM}, {"role": "user", "content": "Read a.py."}]
    with client.responses.stream(**request) as stream:
        events = list(stream)
        first = stream.get_final_response()
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert first.output_text == "".join(event.delta for event in events if event.type == "response.output_text.delta") != ""

    second = client.responses.create(**request, max_output_tokens=2)
    assert second.status == "incomplete" and second.usage.input_tokens_details.cached_tokens > first.usage.input_tokens / 2
    routed = decision(url, second.id)
    assert (routed["key_source"], routed["tokens"]) == ("exact", second.usage.input_tokens)


def test_what_only_real_engines_render_is_rejected_as_such(url):
    client = openai.OpenAI(base_url=f"{url}/v1", api_key="unused", max_retries=0)
    with pytest.raises(openai.BadRequestError, match="simulated engine") as raised:
        client.responses.create(model="cairn-demo", input=SYSTEM, tools=[{"type": "custom", "name": "patch"}])
    routed = decision(url, raised.value.request_id)
    reasons = {reason["why"]: reason["advice"] for reason in routed["candidates"][0]["why_zero"]}
    assert "no_tokenizer" not in reasons and "--enable-scale-out" in reasons["no_token_ids"]
