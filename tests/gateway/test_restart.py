"""Pickers stop and start while responses are on their way."""

import http.client
import itertools
import json
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import client
import pytest
from pickers import PICKER, await_idle, await_metric, begin, metric
from testkit import Port, wait_until

STREAMS = 50
TOKENS = 12
ENDLESS = {"timing": {"speed": 0.1}, "responses": {"tokens_min": 20_000, "tokens_max": 20_000}}


def test_rolling_restart_loses_no_chunk_and_no_cache_knowledge(site):
    engines = [site.engine(timing={"speed": 0.05}) for _ in range(2)]
    index = site.index()
    site.agent(index, [{"url": engine.url} for engine in engines])
    ports = [Port(), Port()]

    def start(port):
        return site.router_of(index, engines, picker={"listen": str(port), "shutdown_delay_ms": 3_000})

    routers = [start(port) for port in ports]
    envoy = site.envoy(routers, engines)
    known = {"model": "m", "prompt": list(range(5, 326)), "max_tokens": 1}
    assert client.post(f"{envoy.urls['header']}/v1/completions", known).status == 200
    stop, numbers = threading.Event(), itertools.count()

    def stream(url):
        while not stop.is_set():
            body = {"model": "m", "prompt": f"Story {next(numbers)}", "max_tokens": TOKENS, "stream": True}
            response = client.post(f"{url}/v1/completions", body)
            assert response.status == 200 and response.body.endswith(b"data: [DONE]\n\n"), response
            events = response.body.split(b"\n\n")[:-2]
            assert sum(bool(json.loads(event[6:])["choices"][0]["text"]) for event in events) == TOKENS, response

    with ThreadPoolExecutor(STREAMS) as threads:
        streams = [threads.submit(stream, envoy.urls[("header", "metadata")[number % 2]]) for number in range(STREAMS)]
        try:
            for number, port in enumerate(ports):
                wait_until("streams at this picker", lambda old=routers[number]: metric(old, "reservations") >= 10)
                routers[number].role.signal(signal.SIGTERM)
                assert routers[number].role.wait() == 0
                routers[number] = start(port)
                envoy.await_pickers(2)
        finally:
            stop.set()
        for each in streams:
            each.result()
    for router in routers:
        await_idle(router)
        assert max(worker["gpu_tokens"] for worker in router.explain(known)["candidates"]) == 320
        router.role.kill()


def test_stream_that_outlasts_the_grace_period_is_cut_visibly(site):
    engine = site.engine(**ENDLESS)
    router = site.router([engine], picker=PICKER, drain_grace_ms=100)
    urls = site.envoy([router], [engine]).urls
    with begin(urls["header"], {"model": "m", "prompt": "Hello", "max_tokens": 20_000, "stream": True}) as connection:
        response = http.client.HTTPResponse(connection)
        response.begin()
        router.role.signal(signal.SIGTERM)
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()


def test_frozen_engine_ends_its_requests(site):
    engine = site.engine(**ENDLESS)
    router = site.router([engine], picker=PICKER, frozen_after_ms=1_000)
    url = site.envoy([router], [engine]).urls["header"]
    body = {"model": "m", "prompt": "Hello", "max_tokens": 20_000}
    with begin(url, body | {"stream": True}) as streamed, begin(url, body) as whole:
        responses = [http.client.HTTPResponse(connection) for connection in (streamed, whole)]
        responses[0].begin()
        assert responses[0].readline()
        await_metric(router, "reservations", 2)
        engine.role.signal(signal.SIGSTOP)
        try:
            assert b"upstream_cut" in responses[0].read()
            responses[1].begin()
            assert responses[1].status == 502
        finally:
            engine.role.kill()
    await_idle(router)
