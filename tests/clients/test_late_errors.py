"""An error that comes after status 200 keeps its meaning for the SDKs of OpenAI and Anthropic."""

from concurrent.futures import ThreadPoolExecutor

import anthropic
import openai
import pytest
from faulty_engine import CHAT, MESSAGES, RESPONSES, FaultyEngine, answer, body
from held_requests import first_turn, hold
from mock_engine import CUT, Reply
from testbed import Testbed
from testkit import cairn_binary, wait_until

TEXT = "This model's maximum context length is 32768 tokens."


def refuse(_, request):
    if request.path == MESSAGES:
        return Reply(400, {"type": "error", "error": {"type": "BadRequestError", "message": TEXT}})
    return Reply(400, {"error": {"message": TEXT, "type": "BadRequestError", "param": "input_tokens", "code": 400}})


def test_error_of_the_engine_after_a_long_wait(tmp_path):
    engine = FaultyEngine(refuse)
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as bed, ThreadPoolExecutor(4) as clients:
        router = bed.router([engine], queue={"wait_for_engine_ms": 300_000, "keep_alive_after_ms": 100})
        engine.corpse = lambda _: CUT
        wait_until("the engine is down", lambda: not router.reaches([engine]))
        sdk = openai.OpenAI(base_url=f"{router.url}/v1", api_key="none", max_retries=0)
        claude = anthropic.Anthropic(base_url=router.url, api_key="none", max_retries=0)
        calls = [(sdk.chat.completions, CHAT), (sdk.responses, RESPONSES), (sdk.responses, RESPONSES), (claude.messages, MESSAGES)]
        # Each call returns with status 200, when the keep-alive begins.
        chat, responses, raw, messages = clients.map(lambda call: call[0].create(**body(call[1], "a"), stream=True), calls)
        engine.corpse = None
        for stream in (chat, responses):
            with pytest.raises(openai.APIError) as raised:
                list(stream)
            assert (raised.value.message, raised.value.type, raised.value.param) == (TEXT, "BadRequestError", "input_tokens")
        event = openai.types.responses.ResponseErrorEvent.model_validate_json(raw.response.read().split(b"data: ")[-1], strict=True)
        assert (event.message, event.param, event.sequence_number) == (TEXT, "input_tokens", 0)
        with pytest.raises(anthropic.APIStatusError) as refused:
            list(messages)
        found = anthropic.types.ErrorResponse.model_validate(refused.value.body).error
        assert (found.type, found.message) == ("invalid_request_error", TEXT)


def test_held_request_without_a_stream_is_served_or_raises(tmp_path):
    refused = set()

    def respond(request):
        name = request.headers["x-case"]
        if name.startswith("invalid") or (name.startswith("once") and name not in refused):
            refused.add(name)
            return refuse(None, request)
        return answer(request) if request.path == CHAT else Reply(200, {"id": "1", "content": [{"type": "text", "text": "aa"}]})

    def call(name, path):
        def create(router):
            # Other errors than those of the connection wouldn't be retried.
            settings = {"api_key": "none", "max_retries": int(name == "once"), "default_headers": {"x-case": name + path}}
            if path == MESSAGES:
                return anthropic.Anthropic(base_url=router.url, **settings).messages.create(**body(path, first_turn(name)))
            sdk = openai.OpenAI(base_url=f"{router.url}/v1", **settings)
            return (sdk.chat.completions if path == CHAT else sdk.responses).create(**body(path, first_turn(name)))

        return create

    paths = (CHAT, RESPONSES, MESSAGES)
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as bed:
        calls = [call(name, path) for name in ("valid", "once", "invalid") for path in paths]
        results = hold(bed, dict.fromkeys(paths, respond), calls).release()
        for served in (results[:3], results[3:6]):
            chat, response, message = (result.result() for result in served)
            assert (chat.choices[0].message.content, response.id, message.content[0].text) == ("aa", "1", "aa")
        errors = [type(result.exception()) for result in results[6:]]
        assert errors == [openai.APIConnectionError, openai.APIConnectionError, anthropic.APIConnectionError]
