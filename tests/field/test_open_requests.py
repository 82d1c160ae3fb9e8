"""Requests on engines that hang or stop end or move, and those that only take long are left alone."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from client import get, post
from faulty_engine import CHAT, PATHS, FaultyEngine, answer, answer_events, body, stream
from testkit import HANG_SECONDS


def ask(router, path=CHAT, **more):
    return post(router.url + path, body(path, "text", **more))


def test_first_requests_of_a_hung_engine_move(today):
    engines = [today.engine() for _ in range(2)]
    router = today.cluster(engines, policy="session")

    def served_by(number):
        request = {"model": "m", "prompt": f"text {number}", "max_tokens": 4, "stream": number % 2 == 0}
        response = router.complete(request, {"x-cairn-debug": "1", "x-session-id": "1"})
        assert response.status == 200, response
        return response.headers["x-cairn-worker"].partition("#")[0]

    url = served_by(0)
    next(engine for engine in engines if engine.url == url).control("/sim/hang")
    with ThreadPoolExecutor(3) as clients:
        assert url not in list(clients.map(served_by, (1, 2, 3)))
    today.eventually("the event", 0, lambda: b'"stalled"' in get(f"{router.url}/cairn/events").body)


def test_request_that_makes_engines_compile_moves_once_and_is_served(today):
    compiling, done = set(), threading.Event()

    def fault(engine, request):
        if b"text" in request.body:
            compiling.add(engine)
        if engine in compiling:
            done.wait(HANG_SECONDS)

    router = today.router([FaultyEngine(fault) for _ in range(4)])
    with ThreadPoolExecutor(1) as clients:
        response = clients.submit(ask, router)
        today.eventually("two stalls", 0, lambda: sum(found["check"] == "stalled" for found in router.status()["findings"]) == 2)
        time.sleep(1.5)  # Three looks at the request.
        done.set()
        assert response.result().status == 200 and len(compiling) == 2


@pytest.mark.parametrize("way", ["killed", "envoy"])
def test_silent_requests_of_a_stopped_engine_end_with_an_error(today, way):
    arrived = threading.Semaphore(0)

    def fault(engine, request):
        def events():
            yield from answer_events(request.path, 1)[:3]
            arrived.release()
            engine.released.wait(HANG_SECONDS)

        if b"text" not in request.body:
            return None
        return stream(events()) if request.json().get("stream") else list(events()) and None

    engine = FaultyEngine(fault)
    router = today.router([engine], frozen_after_ms=1_000)
    with ThreadPoolExecutor(4) as clients:
        streams, whole = [clients.submit(ask, router, path, stream=True) for path in PATHS], clients.submit(ask, router, max_tokens=None)
        assert all(arrived.acquire(timeout=HANG_SECONDS) for _ in range(4))
        engine.die(way)
        assert all(b"upstream_cut" in each.result().body for each in streams)
        assert whole.result().json()["error"]["code"] == "engine_failed"
    engine.released.set()


def test_engine_that_closes_its_port_and_finishes_its_requests_is_not_cut(today):
    arrived = threading.Semaphore(0)

    def fault(engine, request):
        def events():
            for event in answer_events(CHAT, 100):
                time.sleep(0.06)
                yield event

        arrived.release()
        return stream(events()) if request.json().get("stream") else list(events()) and answer(request)

    engine = FaultyEngine(fault)
    router = today.router([engine], frozen_after_ms=3_000)
    with ThreadPoolExecutor(2) as clients:
        responses = [clients.submit(ask, router, stream=is_streamed) for is_streamed in (True, False)]
        assert all(arrived.acquire(timeout=HANG_SECONDS) for _ in responses)
        engine.close_port()
        assert all(each.result().status == 200 and b"error" not in each.result().body for each in responses)
