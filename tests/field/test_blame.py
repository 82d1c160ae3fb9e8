"""Whose fault a failure is: the engine's, the request's, or the router's own."""

import json
import random
import re
import time

import pytest
from client import get, post
from faulty_engine import CHAT, MESSAGES, PATHS, RESPONSES, FaultyEngine, answer, answer_events, body, error, stream
from mock_engine import Reply

DEBUG = {"x-cairn-debug": "1"}


def ask(router, text, path=CHAT, headers=None, **more):
    return post(router.url + path, body(path, text, **more), DEBUG | (headers or {}))


def findings(router, check):
    return {found["worker"].partition("#")[0]: found["problem"] for found in router.status()["findings"] if found["check"] == check}


def count(router, series):
    found = re.search(rf"^cairn_router_{re.escape(series)} (\S+)$", get(f"{router.url}/metrics").body.decode(), re.M)
    return float(found[1]) if found else 0


def poisoned(way, after=0.15):
    def fault(engine, request):
        if b"poison" not in request.body:
            return None
        time.sleep(after)
        return engine.die(way)

    return [FaultyEngine(fault) for _ in range(6)]


def dead(engines):
    return sum(engine.corpse is not None for engine in engines)


@pytest.mark.parametrize(("way", "after", "deaths"), [("vllm", 0.15, 2), ("killed", 0.15, 2), ("llm-d", 0.15, 2), ("envoy", 0, 3)])
def test_request_that_kills_engines_is_refused(today, tmp_path, way, after, deaths):
    engines = poisoned(way, after)
    (tmp_path / "key").write_text("key-of-red-0123456789abcdef012345")
    router = today.router(engines, tenant=[{"name": "red", "api_key_file": str(tmp_path / "key")}])
    headers = {"authorization": "Bearer key-of-red-0123456789abcdef012345", "x-request-id": "request-7"}
    for _ in range(4):
        response = ask(router, "poison", headers=headers)
    assert (response.status, response.json()["error"]["code"]) == (422, "quarantined")
    assert 2 <= dead(engines) <= deaths
    assert "request-7 of tenant red" in today.run("doctor", "--json", "--index", today.index(), "--router", router.url)
    assert all(ask(router, f"other {number}", headers=headers).status == 200 for number in range(6))


def test_other_routers_refuse_it_too_until_the_time_is_over(today):
    engines, index = poisoned("vllm"), today.index()
    sections = [{"url": engine.url} for engine in engines]
    today.agent(index, [section | {"events": "off"} for section in sections])
    first, second = (today.router_of(index, engines, quarantine_ms=8_000) for _ in range(2))
    assert ask(first, "poison").status == 422
    for engine in engines:
        engine.fault = None
    today.eventually("doctor hears of it", 0, lambda: "quarantined" in today.run("status", "--json", "--index", index))
    assert ask(second, "poison").status == 422
    today.eventually("the end of the quarantine", 0, lambda: ask(second, "poison").status == 200, pause=0.5)


def test_quarantine_can_be_turned_off(today):
    engines = poisoned("vllm")
    router = today.router(engines, quarantine_ms=0)
    assert [ask(router, "poison").status for _ in range(2)] == [500, 500]
    assert dead(engines) == 4


@pytest.mark.parametrize("way", ["vllm", "killed", "envoy"])
def test_request_of_one_dead_engine_is_served_by_another(today, way):
    engines = [FaultyEngine(lambda engine, _: None if dead(engines) else engine.die(way)) for _ in range(3)]
    router = today.router(engines)
    assert [ask(router, "innocent").status for _ in range(3)] == [200] * 3
    assert dead(engines) == 1 and not findings(router, "quarantined")


CLIENT_FAULTS = {
    "status 500": lambda _: error(500, "Cannot connect to host images.example: connection failure"),
    "status 503": lambda _: error(503, "a request with this priority isn't accepted"),
    "no token": lambda request: answer(request, 0),
    "abort": lambda request: answer(request, 1, "abort"),
    "cut": lambda _: Reply(0),
}


@pytest.mark.parametrize("fault", CLIENT_FAULTS)
def test_request_that_fails_everywhere_counts_against_no_engine(today, fault):
    engines = [FaultyEngine(lambda _, request: CLIENT_FAULTS[fault](request) if b"bad" in request.body else None) for _ in range(3)]
    router = today.router(engines)
    for number in range(12):
        ask(router, f"bad {number}", stream=number % 2 == 0)
    router.wait_for(engines)
    for number in range(24):
        ask(router, f"bad {number}", stream=number % 2 == 0)
        assert router.reaches(engines)
    assert not findings(router, "failing") and not findings(router, "quarantined")


def test_host_of_images_that_fails_every_first_download_counts_against_no_engine(today):
    downloads = set()

    def fault(_, request):
        is_new = b"image_url" in request.body and request.body not in downloads
        downloads.add(request.body)
        return error(500) if is_new else None

    engines = [FaultyEngine(fault) for _ in range(2)]
    router = today.router(engines, policy="session")
    for number in range(20):
        image = [{"type": "image_url", "image_url": {"url": f"http://images.example/{number}.png"}}]
        ask(router, "", headers={"x-session-id": "1"}, messages=[{"role": "user", "content": image}])
        assert router.reaches(engines)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("is_streamed", [True, False])
def test_engine_that_answers_without_tokens_is_avoided_and_teaches_nothing(today, path, is_streamed):
    sick = FaultyEngine(lambda _, request: answer(request, 0))
    router = today.router([sick, FaultyEngine()], policy="round-robin", learn_speeds=True)

    def is_reported():
        response = ask(router, f"text {random.random()}", path, stream=is_streamed)
        assert response.status == 200 and not response.headers["x-cairn-worker"].startswith(sick.url + "#")
        return findings(router, "failing")

    assert list(today.eventually("the finding", 0, is_reported, pause=0.1)) == [sick.url]
    today.eventually("the event", 0, lambda: b'"failing"' in get(f"{router.url}/cairn/events").body)


def test_engine_whose_fault_no_test_shows_is_found_by_retries(today):
    sick = FaultyEngine(lambda _, request: error(500) if b"text" in request.body else None)
    router = today.router([sick, FaultyEngine()], policy="round-robin")

    def is_reported():
        assert ask(router, f"text {random.random()}").status == 200
        return findings(router, "failing")

    assert list(today.eventually("the finding", 0, is_reported)) == [sick.url]


@pytest.mark.parametrize("path", PATHS)
def test_errors_after_the_first_token_are_failures(today, path):
    problem = {"message": "the core has died", "type": "InternalServerError", "param": None, "code": 500}
    errors = {
        CHAT: [{"error": problem}, "[DONE]"],
        MESSAGES: [{"type": "error", "error": problem}, {"type": "message_stop"}],
        RESPONSES: [{"type": "response.failed", "response": {"error": problem}}],
    }
    ends = {"error": errors[path], "abort": answer_events(path, 1, "abort")[3:], "nothing": [], "fine": answer_events(path, 1)[3:]}
    engine = FaultyEngine(lambda _, request: (end := request.json().get("user")) and stream(answer_events(path, 1)[:3] + ends[end]))
    router = today.router([engine])
    texts = {end: ask(router, "a", path, stream=True, user=end).body.decode() for end in ends}
    ended = {reason: count(router, f'streams_ended_total{{reason="{reason}"}}') for reason in ("failed", "aborted", "upstream_cut", "done")}
    assert ended == {"failed": 2, "aborted": 0, "upstream_cut": 1, "done": 1}
    assert "the core has died" in texts["error"] and [end for end in ends if "upstream_cut" in texts[end]] == ["nothing"]
    assert [end for end in ends if "engine_aborted" in texts[end]] == ["abort"]
    for end in ("nothing", "abort"):
        assert path != RESPONSES or json.loads(texts[end].split("data: ")[-1])["sequence_number"] == 3


def test_engine_that_cuts_streams_and_passes_its_tests_is_named(today):
    sick = FaultyEngine(lambda _, request: stream(answer_events(CHAT, 1)[:3]) if b"text" in request.body else None)
    router = today.router([sick, FaultyEngine()], policy="round-robin")

    def is_reported():
        ask(router, f"text {random.random()}", stream=True)
        return findings(router, "cuts_responses")

    assert list(today.eventually("the finding", 0, is_reported)) == [sick.url]


def with_ranks(first, accepted):
    """An engine with two ranks, whose metrics count from `first`."""

    def fault(_, request):
        rank = request.headers["x-data-parallel-rank"]
        return None if rank is None or int(rank) in accepted else error(400, "engine-core error")

    engine = FaultyEngine(fault)
    engine.routes["/metrics"] = lambda _: Reply(200, "".join(f'vllm:num_requests_running{{engine="{first + at}"}} 0\n' for at in (0, 1)))
    return engine


@pytest.mark.parametrize(("first", "accepted", "sent"), [(2, (2, 3), {"2", "3"}), (2, (0, 1), {"0", "1"}), (0, (0,), {"0", None})])
def test_ranks_have_the_numbers_that_the_engine_accepts(today, first, accepted, sent):
    engine = with_ranks(first, accepted)
    router = today.router([], engine=[{"url": engine.url, "ranks": 2}], policy="round-robin")
    router.wait_for([engine])
    assert [ask(router, f"text {number}").status for number in range(6)] == [200] * 6
    forwarded = [request for request in engine.seen if b"text" in request.body and request.path == CHAT]
    assert {request.headers["x-data-parallel-rank"] for request in forwarded} == sent
    assert bool(findings(router, "edit_refused")) == (None in sent)


@pytest.mark.parametrize("member", ["priority", "stream_options"])
def test_member_that_the_engine_refuses_is_left_out_and_reported(today, member):
    engine = FaultyEngine(lambda _, request: error(400, "not supported") if member in request.json() else None)
    router = today.router([engine], queue={"classes": {"urgent": 5}, "trust_headers": True, "engine_priorities": True})
    assert [ask(router, "a", headers={"x-cairn-class": "urgent"}, stream=True).status for _ in range(2)] == [200, 200]
    assert member in findings(router, "edit_refused")[engine.url]


def test_message_that_names_an_edit_changes_nothing(today):
    engine = FaultyEngine(lambda _, request: error(400, request.body.decode()) if b"bad" in request.body else None)
    router = today.router([engine])
    assert [ask(router, "bad", stream=True).status for _ in range(2)] == [400, 400]
    assert ask(router, "good", stream=True).status == 200
    assert any(b"good" in each.body and b"include_usage" in each.body for each in engine.seen)
    assert not findings(router, "edit_refused")
