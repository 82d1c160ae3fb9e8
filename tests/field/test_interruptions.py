"""A trainer's aborts and short pauses are no faults, and a rank that hangs is one."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from client import get, post
from faulty_engine import CHAT, FaultyEngine, answer, answer_events, body, error, stream
from mock_engine import Reply, sglang
from testkit import HANG_SECONDS


def ask(router, number=0, **more):
    return post(router.url + CHAT, body(CHAT, f"rollout {number}", **more))


def starts(engines):
    return sum(b"rollout" in request.body for engine in engines for request in engine.generations)


def checks(router):
    return {finding["check"] for finding in router.status()["findings"]}


@pytest.mark.parametrize(("length", "is_streamed"), [(5, False), (0, False), (0, True)])
def test_abort_of_a_healthy_engine_reaches_the_trainer(today, length, is_streamed):
    engines = [FaultyEngine(lambda _, request: answer(request, length, "abort")) for _ in range(2)]
    router = today.router(engines, training={"enabled": True})
    with ThreadPoolExecutor(8) as clients:
        assert all(b'"abort"' in each.body for each in clients.map(lambda number: ask(router, number, stream=is_streamed), range(8)))
    assert starts(engines) == 8 and not checks(router)


@pytest.mark.parametrize("is_training", [False, True])
def test_abort_of_an_engine_that_shuts_down_is_retried(today, is_training):
    def shut_down(engine, request):
        engine.close_port()
        return answer(request, 5, "abort")

    engines = [FaultyEngine(shut_down), FaultyEngine()]
    router = today.router(engines, policy="round-robin", training={"enabled": is_training})
    assert [ask(router, number).json()["choices"][0]["finish_reason"] for number in range(2)] == ["stop"] * 2 and starts(engines) == 3


@pytest.mark.parametrize(
    ("more", "is_training"), [({}, False), ({"stream": True}, False), ({"max_tokens": 0, "echo": True}, False), ({}, True)]
)
def test_engine_that_drains_gives_no_empty_answers(today, more, is_training):
    """vLLM passes its checks while it drains. It aborts prompts of token ids, and fails on text."""

    def drain(_, request):
        return answer(request, 0, "abort") if isinstance(request.json().get("prompt"), list) else error(500)

    engines = [FaultyEngine(drain), FaultyEngine()]
    router = today.router(engines, policy="round-robin", training={"enabled": is_training})
    responses = [router.complete({"model": "m", "prompt": [7, number], **more}) for number in range(6)]
    assert all(b"hello" in each.body for each in responses) and engines[0].generations


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("state", ["is_sleeping", "is_paused"])
def test_request_leaves_an_engine_that_falls_asleep(today, state, is_streamed):
    engines = [FaultyEngine(lambda own, request: own.released.wait(2 * HANG_SECONDS) and answer(request)), FaultyEngine()]
    engines[0].routes["/is_paused"] = lambda _: Reply(200, {"is_paused": starts(engines[:1]) > 0})
    engines[0].routes["/is_sleeping"] = lambda _: Reply(200, {"is_sleeping": state == "is_sleeping" and starts(engines[:1]) > 0})
    router = today.router(engines, policy="round-robin")
    assert [ask(router, number, stream=is_streamed).status for number in range(2)] == [200] * 2 and starts(engines) == 3
    engines[0].released.set()


@pytest.mark.parametrize(("is_training", "status"), [(False, 502), (True, 200)])
def test_only_a_trainer_waits_for_ever_for_the_last_engine(today, is_training, status):
    engine = FaultyEngine(lambda own, request: own.released.wait(HANG_SECONDS) and answer(request))
    engine.routes["/is_paused"] = lambda _: Reply(200, {"is_paused": starts([engine]) > 0})
    router = today.router([engine], queue={"wait_for_pause_ms": 100}, training={"enabled": is_training})
    if is_training:
        threading.Timer(6, engine.released.set).start()
    assert ask(router).status == status and starts([engine]) == 1
    engine.released.set()


def pausing_gracefully(waiting=0):
    """vLLM after `/pause?mode=wait`: it reports the pause at once, and its counters rise until it has finished its request."""

    def metrics(_):
        gauges = f'vllm:num_requests_running{{engine="0"}} 1\nvllm:num_requests_waiting{{engine="0"}} {waiting}\n'
        return Reply(200, f'{gauges}vllm:generation_tokens_total{{engine="0"}} {len(engine.seen)}\n')

    def finish_late(own, request):
        own.released.wait(5 if not waiting else HANG_SECONDS)
        return answer(request)

    engine = FaultyEngine(finish_late)
    engine.routes |= {"/is_paused": lambda _: Reply(200, {"is_paused": starts([engine]) > 0}), "/metrics": metrics}
    return engine


@pytest.mark.parametrize("spares", [0, 1])
def test_request_stays_while_a_paused_engine_finishes_it(today, spares):
    engines = [pausing_gracefully(), *(FaultyEngine() for _ in range(spares))]
    router = today.router(engines, policy="round-robin", queue={"wait_for_pause_ms": 100})
    assert [ask(router, number).status for number in range(len(engines))] == [200] * len(engines)
    assert [starts([engine]) for engine in engines] == [1] * len(engines)


def test_queued_stream_leaves_an_engine_that_finishes_others(today):
    engines = [pausing_gracefully(waiting=1), FaultyEngine()]
    router = today.router(engines, policy="round-robin")
    assert [ask(router, number, stream=True).status for number in range(2)] == [200] * 2 and starts(engines) == 3
    engines[0].released.set()


def test_stream_outlasts_a_step_in_which_sglang_is_unhealthy(today):
    """SGLang fails `/ping` and `/ready` once its `/health` has seen no output for 20 s."""

    def with_long_step(events):
        yield from events[:3]
        in_step.set()
        time.sleep(4)
        in_step.clear()
        yield from events[3:]

    engine, in_step = sglang(), threading.Event()
    engine.routes |= dict.fromkeys(("/ping", "/ready", "/health", "/health_generate"), lambda _: Reply(503 if in_step.is_set() else 200))
    engine.routes[CHAT] = lambda _: stream(with_long_step(answer_events(CHAT, 2)))
    router = today.router([engine], frozen_after_ms=1_000)
    response = ask(router, stream=True)
    assert response.body.endswith(b"[DONE]\n\n") and b"error" not in response.body


@pytest.mark.parametrize(("owner", "is_whole"), [("vllm", False), ("sglang", False), ("library", True)])
def test_stream_needs_all_choices_if_its_engine_obeys_n(today, owner, is_whole):
    engine = FaultyEngine()
    engine.owner = owner
    assert (b"engine_aborted" not in ask(today.router([engine]), stream=True, n=2).body) == is_whole


def test_requests_wait_for_the_end_of_a_pause(today):
    engine = today.engine()
    router = today.router([engine])
    engine.control("/pause")
    today.eventually("the router notices", 10, lambda: not router.reaches([engine]))
    with ThreadPoolExecutor() as clients:
        responses = [clients.submit(ask, router, stream=is_streamed) for is_streamed in (True, False)]
        time.sleep(1.5)
        found = checks(router)
        engine.control("/resume")
        assert [each.result().status for each in responses] == [200] * 2 and found == {"paused"}


@pytest.mark.parametrize(("path", "queue"), [("/pause", {"wait_for_pause_ms": 500}), ("/pause", {"deadline_ms": 500}), ("/sleep", {})])
def test_long_pause_and_sleep_are_reported_to_clients(today, path, queue):
    engine = today.engine()
    router = today.router([engine], queue={"wait_for_pause_ms": 600_000} | queue)
    engine.control(path)
    today.eventually("the router notices", 0, lambda: not router.reaches([engine]))
    assert ask(router).status == 503


def test_request_that_a_paused_engine_rejects_waits(today):
    engine = FaultyEngine(lambda own, _: None if own.released.is_set() else error(503, "Generation is paused. Please retry"))
    engine.routes["/is_paused"] = lambda _: Reply(200, {"is_paused": starts([engine]) > 0 and not engine.released.is_set()})
    router = today.router([engine])
    with ThreadPoolExecutor() as clients:
        response = clients.submit(ask, router)
        today.eventually("the router notices", 10, lambda: not router.reaches([engine]))
        engine.released.set()
        assert response.result().status == 200


def test_requests_stay_in_a_pause_that_nobody_reports(today):
    engines = [FaultyEngine(lambda own, request: own.released.wait(HANG_SECONDS) and answer(request)) for _ in range(3)]
    router = today.router(engines, policy="round-robin")
    with ThreadPoolExecutor() as clients:
        responses = [clients.submit(ask, router, number) for number in range(2)]
        time.sleep(7)
        for engine in engines:
            engine.released.set()
        assert [each.result().status for each in responses] == [200] * 2 and starts(engines) == 2


def test_requests_leave_a_rank_that_hangs(today):
    def hang(request):
        time.sleep(2 * HANG_SECONDS if request.headers["x-data-parallel-rank"] == "0" else 0)

    def counters(_):
        counts = enumerate([0, len(engine.seen)])
        return Reply(200, "".join(f'sglang:realtime_tokens_total{{dp_rank="{rank}"}} {count}\n' for rank, count in counts))

    engine = sglang()
    engine.intercept = hang
    engine.routes |= {CHAT: answer, "/health_generate": lambda _: Reply(), "/metrics": counters}
    router = today.router([], engine=[{"url": engine.url, "ranks": 2}], policy="round-robin")
    router.wait_for([engine])
    assert [ask(router, number).status for number in range(2)] == [200] * 2
    assert [each["worker"] for each in router.status()["findings"] if each["check"] == "stalled"] == [f"{engine.url}#0"]
    assert b'retries_total{reason="stalled"} 1' in get(f"{router.url}/metrics").body


def test_sglang_returns_after_a_probe_has_failed_in_its_pause(today):
    def own_check(_):
        engine.is_healthy = resumed.is_set()
        return Reply(200 if engine.is_healthy else 503)

    engine, resumed = sglang(), threading.Event()
    engine.is_healthy = True
    engine.routes[CHAT] = lambda request: resumed.wait(HANG_SECONDS) and answer(request)
    engine.routes |= {"/health_generate": own_check, "/ready": lambda _: Reply(200 if engine.is_healthy else 503)}
    router = today.router([engine], training={"enabled": True})
    threading.Thread(target=ask, args=(router,)).start()
    today.eventually("it looks paused", 0, lambda: router.status()["workers"][0]["why_not"] == "asleep")
    resumed.set()
    router.wait_for([engine])


def test_sglang_without_its_own_check_gets_a_completion_as_probe(today):
    """NVIDIA NIM's proxy hides `/health_generate`."""
    engine, probed = sglang(), threading.Event()
    engine.intercept = lambda request: probed.set() if request.path == "/v1/completions" else None
    engine.routes[CHAT] = lambda request: answer(request) if probed.wait(HANG_SECONDS / 2) else Reply(400)
    assert ask(today.router([engine])).status == 200
