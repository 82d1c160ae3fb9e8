"""Outcomes and metrics describe the engine, also if it holds tokens back or generates several choices."""

import time

import pytest
from client import post
from faulty_engine import CHAT, MESSAGES, RESPONSES, FaultyEngine, answer_events, body, stream
from test_model import series

PAUSE_S = 1.5


def outcomes(bed, path, before, after, targets, **more):
    """Of one stream that is silent between two lists of events. Also returns the sum of the metric for each token."""

    def events():
        yield from before
        time.sleep(PAUSE_S)
        yield from after

    engine = FaultyEngine(lambda _, request: stream(events()) if request.path == path else None)
    router = bed.router([engine], queue={"target_ttft_ms": targets[0], "target_tpot_ms": targets[1]}, drain_grace_ms=0)
    assert post(router.url + path, body(path, "hi", stream=True, **more)).status == 200

    def counted():
        return [name.split('"')[1] for name, count in series(router, "cairn_router_target_requests_total").items() if count]

    return bed.eventually("an outcome", 0, counted), sum(series(router, "cairn_router_tpot_seconds_sum").values())


@pytest.mark.parametrize("path", [CHAT, MESSAGES])
def test_held_tokens_are_no_fast_response(today, path):
    events = answer_events(path, 8)
    found, token_s = outcomes(today, path, events[:1], events[1:], (60_000, 20))
    assert found == ["slow_response"] and token_s > 0.02


@pytest.mark.parametrize(("text", "more"), [("a", {"include_reasoning": False}), ("a" * 400, {})], ids=["reasoning", "call"])
def test_responses_api_that_hides_its_first_token_gets_both_targets_together(today, text, more):
    events = answer_events(RESPONSES, 8)
    events[2]["delta"] = text
    assert outcomes(today, RESPONSES, events[:1], events[1:], (1_000, 60_000), **more) == (["in_time"], 0)


def test_choices_are_no_multiple_of_the_speed(today):
    step = [{"choices": [{"index": index, "delta": {"content": "one"}}]} for index in range(64)]
    usage = {"choices": [], "usage": {"prompt_tokens": 0, "completion_tokens": 8 * 64}}
    found, token_s = outcomes(today, CHAT, step, [*step * 7, usage, "[DONE]"], (60_000, 20), n=64)
    assert found == ["slow_response"] and token_s > 0.02
