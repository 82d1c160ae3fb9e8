"""More requests than an engine can take, so that they wait in the router."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from client import connect, get, post
from mock_engine import MockEngine, Reply
from roles import Role
from testkit import Port, wait_until
from predictions import tokens

SLOW_PREFILL = {"speed": 0.1}


def request(number, length=4_000):
    return {"model": "m", "prompt": tokens(number, length), "max_tokens": 1, "stream": True}


def total(router, metric):
    lines = get(f"{router.url}/metrics").body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(metric + "{"))


def waiting(router):
    return total(router, "cairn_router_queue_requests")


def flood(bed, router, count):
    """Returns connections whose requests mostly wait."""
    connections = [connect(router.url) for _ in range(count)]
    for number, connection in enumerate(connections):
        connection.request("POST", "/v1/completions", json.dumps(request(number + 1)))
    bed.eventually("requests wait", 0, lambda: waiting(router) >= count // 2)
    return connections


def test_higher_class_overtakes_and_clients_that_leave_free_their_places(today):
    queue = {"classes": {"urgent": 5, "low": -5}, "trust_headers": True}
    router = today.router([today.engine(timing=SLOW_PREFILL)], queue=queue)
    connections = flood(today, router, 60)
    assert router.complete(request(100), {"x-cairn-class": "urgent"}).status == 200
    assert waiting(router) >= 10
    assert router.complete(request(101), {"x-cairn-class": "none"}).json()["error"]["code"] == "unknown_class"
    late = router.complete(request(102), {"x-llm-d-slo-ttft-ms": "50", "x-cairn-class": "low"})
    assert (late.status, late.json()["error"]["code"]) == (429, "deadline")
    assert int(late.headers["retry-after"]) >= 1
    for connection in connections:
        connection.close()
    today.eventually("the queue is empty", 0, lambda: waiting(router) == 0)
    assert 0 < total(router, "cairn_router_decisions_total") < 55


def test_waits_of_a_batch_job_are_only_a_note(today):
    router = today.router([today.engine(timing={"speed": 0.001})], queue={"classes": {"batch": -10}})
    connections = [connect(router.url) for _ in range(40)]
    for number, connection in enumerate(connections):
        connection.request("POST", "/v1/completions", json.dumps(request(number + 1)), {"x-cairn-class": "batch"})
    [found] = today.eventually("a finding", 0, lambda: [one for one in router.status()["findings"] if one["check"] == "queue"])
    assert found["severity"] == "note"
    for connection in connections:
        connection.close()


def test_operators_see_who_waits_and_calls_without_a_gpu_do_not(today):
    router = today.router([today.engine(timing={"speed": 0.001})])
    connections = flood(today, router, 40)
    assert post(f"{router.url}/tokenize", {"model": "m", "prompt": "count these words"}).status == 200
    [row] = today.eventually("a sample", 0, lambda: [row for one in page(router)["samples"] for row in one["waiting"]][:1])
    assert (row["pool"], row["class"], row["reason"]) == ("m", 0, "engines_busy")
    assert "engines_busy" in today.run("top", "--queue", "--once", "--router", router.url)
    [found] = today.eventually("a finding", 0, lambda: [one for one in router.status()["findings"] if one["check"] == "queue"])
    assert found["severity"] == "warning" and "engines" in found["change"]
    for connection in connections:
        connection.close()
    today.eventually("the queue is empty", 0, lambda: page(router)["waiting"] == [])


def page(router):
    return get(f"{router.url}/cairn/queue").json()


def test_waiting_requests_outlive_the_restart_of_their_only_engine(today):
    address = Port()
    engine = today.engine(listen=str(address), timing={"speed": 0.001})
    router = today.router([engine], queue={"wait_for_engine_ms": 600_000})
    connections = flood(today, router, 20)
    today.eventually("all have arrived", 0, lambda: waiting(router) + total(router, "cairn_router_decisions_total") == 20)
    waited = waiting(router)
    engine.role.kill()
    today.eventually("they wait for an engine", 0, lambda: {row["reason"] for row in page(router)["waiting"]} == {"no_engine"})
    today.engine(listen=str(address))
    # The dying engine may accept a request or two.
    assert sum(b'"error"' not in connection.getresponse().read() for connection in connections) >= waited - 2


def test_wait_ends_with_the_timeout_that_the_sdk_names(today):
    router, _ = at_zero(today)
    today.eventually("the pool is known", 0, lambda: needed(router) == 0)
    response = router.complete(request(1, 100), {"x-stainless-read-timeout": "0.5"})
    assert (response.status, response.json()["error"]["code"]) == (504, "client_timeout")
    # After a keep-alive, the error is an event.
    router, _ = at_zero(today, max_silent_wait_ms=1_000, keep_alive_after_ms=100)
    today.eventually("the pool is known", 0, lambda: needed(router) == 0)
    response = router.complete(request(1, 100), {"x-stainless-timeout": "3"})
    assert (response.status, response.body[:2], b"client_timeout" in response.body) == (200, b" \n", True)


def test_stopping_router_loses_no_waiting_request(today):
    router = today.router([today.engine(timing={"speed": 0.3})])
    connections = flood(today, router, 16)
    today.eventually("all have arrived", 0, lambda: total(router, "cairn_router_decisions_total") + waiting(router) == 16)
    router.role.signal(signal.SIGTERM)
    for connection in connections:
        response = connection.getresponse()
        assert (response.status, b"[DONE]" in response.read()) == (200, True)


def test_long_wait_is_not_silent(today):
    engine = today.engine(timing={"speed": 0.002})
    router = today.router([engine], queue={"keep_alive_after_ms": 500})
    connections = [*flood(today, router, 6), connect(router.url)]
    connections[-1].request("POST", "/v1/completions", json.dumps(request(100)))
    response = connections[-1].getresponse()
    assert (response.status, response.readline()) == (200, b" \n")


def test_request_waits_for_the_first_engine(today):
    engine = today.engine()
    router = today.router([engine], queue={"wait_for_engine_ms": 60_000})
    engine.control("/sleep")
    today.eventually("the router notices", 0, lambda: not router.reaches([engine]))
    with ThreadPoolExecutor(1) as client:
        response = client.submit(router.complete, request(1, 100))
        today.eventually("the request waits", 0, lambda: waiting(router) == 1)
        engine.control("/wake_up")
        assert response.result().status == 200


def at_zero(bed, **queue):
    """A router whose pool has never had an engine. Returns it and its index."""
    index = bed.index()
    return bed.router_of(index, [], pool=[{"name": "m"}], access_log=True, queue={"wait_for_engine_ms": 600_000, **queue}), index


def send(router, body, headers=None):
    connection = connect(router.url)
    connection.request("POST", "/v1/completions", json.dumps(body), headers or {})
    return connection


def needed(router):
    lines = get(f"{router.url}/metrics").body.decode().splitlines()
    return max((float(line.split()[-1]) for line in lines if line.startswith("cairn_router_engines_needed{")), default=None)


def test_pool_scales_from_zero_under_a_stream_that_is_kept_alive(today):
    router, index = at_zero(today, keep_alive_after_ms=3_000)
    today.eventually("the pool is known", 0, lambda: needed(router) == 0)
    response = send(router, request(1, 100)).getresponse()
    assert (response.status, response.readline()[:1], needed(router)) == (200, b" ", 1)
    today.agent(index, [{"url": today.engine().url}])
    assert b"[DONE]" in response.read()
    # The request took next to no time, and the pool must not shrink to zero at once.
    assert needed(router) >= 1
    assert total(router, "cairn_router_queue_wait_seconds_bucket") > 0
    assert "(no_engine)" in today.run("explain", "--last", "--router", router.url)


def test_router_without_its_index_reports_no_demand(today):
    address = Port()
    router = today.router_of(str(address), [], pool=[{"name": "m"}])
    today.eventually("the pool is known", 0, lambda: b"cairn_router_queue_bytes{" in get(f"{router.url}/metrics").body)
    assert needed(router) is None
    settings = {"cluster": "field", "listen": str(address), "advertise": str(address), "data_dir": str(today.folder / "index")}
    index = Role(today.program, "index", "index", settings, today.folder)
    try:
        today.eventually("the demand is known", 0, lambda: needed(router) == 0)
    finally:
        index.kill()
    today.eventually("the demand is unknown", 0, lambda: needed(router) is None)


def test_wait_for_the_first_engine_has_the_limits_of_the_queue(today):
    router, _ = at_zero(today, max_requests=1, refuse_when_full=True, max_silent_wait_ms=100, trust_headers=True, classes={"low": -1})
    today.eventually("the pool is known", 0, lambda: needed(router) == 0)

    def code(response):
        return response.status, response.json()["error"]["code"]

    assert code(router.complete(request(1, 100), {"x-llm-d-slo-ttft-ms": "500", "x-cairn-class": "low"})) == (429, "deadline")
    assert needed(router) == 1
    assert code(router.complete({**request(1, 100), "stream": False})) == (503, "no_engine")
    first = send(router, request(1, 100))
    today.eventually("the request waits", 0, lambda: waiting(router) == 1)
    assert code(router.complete(request(2, 100))) == (429, "queue_full")
    router.role.signal(signal.SIGTERM)
    assert b"draining" in first.getresponse().read()


def test_router_owns_the_priority_of_engines_where_there_are_classes(today):
    engine = MockEngine()
    for queue, expected in [({}, -99), ({"classes": {"low": -5}}, None), ({"classes": {"low": -5}, "engine_priorities": True}, 5)]:
        headers = {"x-cairn-class": "low", "x-vllm-priority": "-99"}
        assert today.router([engine], queue=queue).complete({"model": "m", "prompt": "a", "priority": -99}, headers).status == 200
        sent = engine.completions()[-1]
        assert (sent.json().get("priority"), "x-vllm-priority" in sent.headers) == (expected, not queue)


def test_class_reaches_vllm_as_a_header_in_the_messages_api(today):
    engine = MockEngine(routes={"/v1/messages": lambda _: Reply(200, {"content": [{"type": "text", "text": "a"}]})})
    router = today.router([engine], queue={"classes": {"low": -5}, "engine_priorities": True})
    body = {"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "hi"}]}
    assert post(f"{router.url}/v1/messages", body, {"x-cairn-class": "low", "x-vllm-priority": "-99"}).status == 200
    assert [sent.headers["x-vllm-priority"] for sent in engine.seen if sent.path == "/v1/messages"] == ["5"]


@pytest.mark.parametrize("deadline_ms", [30, 300])
def test_deadline_in_seconds_is_named(today, deadline_ms):
    router = today.router([MockEngine()], queue={"deadline_ms": deadline_ms})
    assert ("queue.deadline_ms" in router.role.text()) == (deadline_ms == 30)

    def found():
        return [each["problem"] for each in router.status()["findings"] if each["check"] == "deadline"]

    assert not found()
    assert {router.complete({"model": "m", "prompt": [token] * 20_000}).status for token in range(4)} == {429}
    assert f"queue.deadline_ms allows {deadline_ms / 1_000} s" in wait_until("the finding", found)[0]


def test_settings_without_effect_are_named(today):
    router = today.router([MockEngine()], queue={"enabled": False, "deadline_ms": 500, "engine_priorities": True})
    assert all(name in router.role.text() for name in ("queue.deadline_ms", "queue.engine_priorities"))
