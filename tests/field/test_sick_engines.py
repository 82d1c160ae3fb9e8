"""Engines that hang, freeze, reject or are slow, and what operators see of that."""

import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from client import connect, get, post
from predictions import known, tokens

SYSTEM = tokens(1, 2_000)


def request(number, **more):
    return {"model": "m", "prompt": SYSTEM + tokens(100 + number, 20), "max_tokens": 4, "ignore_eos": True, **more}


def served_by(router, body):
    response = router.complete(body, {"x-cairn-debug": "1"})
    assert response.status == 200 and b'"error"' not in response.body, response
    return response.headers["x-cairn-worker"].partition("#")[0]


def holder_of_system_prompt(bed, router, engines):
    url = served_by(router, request(0))
    bed.eventually("the router knows the prompt", 0, lambda: known(router, SYSTEM))
    return next(engine for engine in engines if engine.url == url)


def at_a_rate(count, pause, send):
    with ThreadPoolExecutor(count) as clients:
        futures = [(clients.submit(send, number), time.sleep(pause))[0] for number in range(1, count + 1)]
    return [future.result() for future in futures]


def findings(router):
    return {(found["check"], found["worker"].partition("#")[0]): found["problem"] for found in router.status()["findings"]}


def cluster(bed, engines, **settings):
    index = bed.index()
    bed.agent(index, [{"url": engine.url} for engine in engines])
    return index, bed.router_of(index, engines, **settings)


@pytest.mark.parametrize("has_agent", [True, False])
def test_hung_engine_is_avoided_reported_and_probed_back_in(today, has_agent):
    engines = [today.engine() for _ in range(3)]
    index, router = cluster(today, engines) if has_agent else (None, today.router(engines))
    hung = holder_of_system_prompt(today, router, engines)
    hung.control("/sim/hang")

    def times_out(number):
        try:
            return router.complete(request(number), timeout=8).status != 200
        except TimeoutError:
            return True

    assert sum(at_a_rate(24, 0.5, times_out)) <= 10
    assert ("stalled", hung.url) in findings(router)
    assert 'check="stalled"' in get(f"{router.url}/metrics").body.decode()
    if has_agent:
        today.eventually("status reports it", 0, lambda: "exact, stalled" in today.run("status", "--index", index))
        doctor = json.loads(today.run("doctor", "--json", "--index", index, "--router", router.url))
        assert "stalled" in [found["check"] for found in doctor["findings"]]
    hung.control("/sim/clear")
    router.wait_for(engines)


def test_error_as_first_event_is_retried(today):
    engines = [today.engine(events={"event_format": "sglang-0.5.23"}) for _ in range(4)]
    router = today.cluster(engines)
    full = holder_of_system_prompt(today, router, engines)
    others = [engine for engine in engines if engine is not full]
    for engine in (full, others[0]):
        engine.control("/sim/queue_full", {"requests": None})
    assert set(at_a_rate(80, 0.05, lambda number: served_by(router, request(number, stream=True)))) <= {each.url for each in others[1:]}
    assert ("overloaded", full.url) in findings(router)
    for engine in others:
        engine.control("/sim/queue_full", {"requests": None})
    response = router.complete(request(0, stream=True))
    assert (response.status, response.headers["retry-after"]) == (429, "1")


def test_requests_of_a_frozen_engine_are_retried_or_ended(today):
    engines = [today.engine(timing={"speed": 0.2}) for _ in range(2)]
    router = today.cluster(engines, frozen_after_ms=4_000)
    frozen = holder_of_system_prompt(today, router, engines)
    connection = connect(router.url)
    connection.request("POST", "/v1/completions", json.dumps(request(0, stream=True, max_tokens=20_000)), {"x-cairn-debug": "1"})
    stream = connection.getresponse()
    frozen = next(engine for engine in engines if stream.headers["x-cairn-worker"].startswith(engine.url + "#"))
    frozen.role.signal(signal.SIGSTOP)
    try:
        assert served_by(router, request(1)) != frozen.url
        assert b"upstream_cut" in stream.read()
        assert "no response" in findings(router)["frozen", frozen.url]
    finally:
        frozen.role.signal(signal.SIGCONT)
    router.wait_for(engines)


@pytest.mark.parametrize("delay_ms", [2_500, 6_000])
def test_late_health_checks_never_empty_a_pool(today, delay_ms):
    engines = [today.engine() for _ in range(3)]
    router = today.router(engines, policy="round-robin")
    for engine in engines:
        engine.control("/sim/late_health", {"delay_ms": delay_ms})
    at_a_rate(40, 0.2, lambda number: served_by(router, request(number)))
    if delay_ms > 4_000:
        assert "/health takes more than" in findings(router)["health_check", engines[0].url]
    today.eventually("all engines get requests", 0, lambda: len({served_by(router, request(0)) for _ in range(6)}) == 3)
    today.eventually("the router is ready", 0, lambda: get(f"{router.url}/readyz").status == 200)


def test_slow_engine_is_found_without_streams(today):
    engines = [today.engine(timing={"speed": 0.5}) for _ in range(3)]
    router = today.cluster(engines, learn_speeds=True)
    slow = holder_of_system_prompt(today, router, engines)
    slow.control("/sim/slow", {"factor": 4})
    urls = at_a_rate(60, 0.2, lambda number: served_by(router, request(number, max_tokens=40)))
    assert urls[30:].count(slow.url) <= 3, urls
    assert ("slow", slow.url) in findings(router)


def test_prompts_leave_a_slow_decode_engine_without_streams(today):
    engines = [today.engine(timing={"speed": 0.1 if at == 0 else 1.0}, transfer={"enabled": True}) for at in range(5)]
    router = today.router(engines, ["decode"] + ["prefill"] * 4, learn_speeds=True)
    at_a_rate(56, 0.3, lambda number: served_by(router, request(0, prompt=tokens(number, 4_000))))
    decisions = get(f"{router.url}/cairn/decisions?summary=true&limit=16").json()["decisions"]
    assert sum(decision["decode"] is not None for decision in decisions) >= 12, decisions


def test_adapters_keep_their_slots(today):
    names = [f"adapter-{number}" for number in range(8)]
    settings = {"timing": {"speed": 0.5}, "scheduler": {"max_loras": 2}, "adapters": [{"name": name} for name in names]}
    router = today.cluster([today.engine(**settings) for _ in range(4)])
    today.eventually(
        "the router knows the slots", 0, lambda: router.explain({"model": names[0], "prompt": "a"})["candidates"][3]["queue_ms"] > 100
    )

    def placed(number):
        return names[number % 8], served_by(router, {"model": names[number % 8], "prompt": tokens(number, 20), "max_tokens": 60})

    places = set(at_a_rate(96, 0.06, placed)[32:])
    assert len(places) <= 10, sorted(places)


def test_operators_see_a_fleet_without_engines_and_the_reasons_of_a_decision(today):
    engine = today.engine()
    index, router = cluster(today, [engine])
    served_by(router, request(0))
    today.eventually("the router knows the prompt", 0, lambda: known(router, SYSTEM))
    explained = today.run("explain", "--last", "--router", router.url)
    assert "cache_empty" in explained and max(map(len, explained.splitlines())) <= 120, explained
    engine.role.kill()
    today.eventually("doctor reports it", 0, lambda: "no_engine" in today.run("doctor", "--json", "--index", index, "--router", router.url))
    response = post(f"{router.url}/v1/messages", {"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "a"}]})
    assert (response.status, response.json()["type"], response.json()["error"]["code"]) == (503, "error", "no_engine")
