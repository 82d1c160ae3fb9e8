"""A response that a pause has aborted ends with an error, also if its engine calls it complete. No other response does."""

import time

import pytest
from client import post
from faulty_engine import CHAT, MESSAGES, RESPONSES, answer_events, body, stream
from pausing_engine import PausingEngine


def is_aborted(router, engine, path, **more):
    engine.paused.clear()
    router.wait_for([engine])
    response = post(router.url + path, body(path, "story", **more))
    has_error = b"engine_aborted" in response.body
    assert has_error or (response.status == 200 and b"error" not in response.body.replace(b'"error": null', b"")), response
    return has_error


@pytest.mark.parametrize(
    ("owner", "path", "more"),
    [
        *[(owner, path, {"stream": each}) for owner, path in (("vllm", RESPONSES), ("sglang", MESSAGES)) for each in (False, True)],
        *[("sglang", CHAT, {"stream": each, "return_meta_info": True}) for each in (False, True)],
        ("vllm", CHAT, {}),
    ],
)
def test_abort_by_a_pause_is_an_error(today, owner, path, more):
    engine = PausingEngine(owner)
    engine.reason = "tool_calls" if (owner, path) == ("vllm", CHAT) else "stop"
    router = today.router([engine])
    # On a busy host, the mock's replies can be too late.
    assert any(is_aborted(router, engine, path, **more) for _ in range(10))


@pytest.mark.parametrize(
    ("owner", "path", "state", "is_training"),
    [
        ("vllm", RESPONSES, {"running": 1}, False),
        ("sglang", MESSAGES, {"running": 1}, False),
        ("sglang", MESSAGES, {"fails_checks": True}, False),
        ("sglang", MESSAGES, {"reply_seconds": 0.2}, False),
        ("sglang", MESSAGES, {"reason": "length"}, False),
        ("sglang", CHAT, {}, False),
        ("vllm", MESSAGES, {}, False),
        ("vllm", RESPONSES, {}, True),
    ],
)
def test_response_is_whole_without_all_signs_of_an_abort(today, owner, path, state, is_training):
    engine = PausingEngine(owner)
    router = today.router([engine], training={"enabled": is_training})
    vars(engine).update(state)
    assert not any(is_aborted(router, engine, path, stream=each) for each in (False, True))


def test_last_response_of_a_graceful_pause_is_whole(today):
    def finish_in_pause(events):
        yield from events[:3]
        engine.paused.set()
        today.eventually("the router notices", 10, lambda: not router.reaches([engine]))
        time.sleep(1.1)
        yield from events[3:]

    engine = PausingEngine("vllm")
    engine.fault = lambda _, request: stream(finish_in_pause(answer_events(RESPONSES, 2))) if b"story" in request.body else None
    router = today.router([engine])
    assert not is_aborted(router, engine, RESPONSES, stream=True)
