"""What engines get through Envoy, and what happens when a request, a client or the gateway misbehaves."""

import http.client
import json
import threading
from types import SimpleNamespace

import client
import pytest
from gateway import DESTINATION, STYLES
from lax_json import VALUES, is_forwarded, with_own_fields
from mock_engine import MockEngine, Reply, events, sglang
from pickers import PICKER, await_idle, await_metric, begin, metric
from testkit import HANG_SECONDS, wait_until

BODY = {"model": "m", "prompt": "Hello", "max_tokens": 1}
BODY_BYTES_MAX = 400_000


@pytest.fixture(scope="module")
def fleet(shared_site):
    """Envoy's style `metadata` knows only the first two engines."""
    engines = [MockEngine() for _ in range(3)]
    slow = shared_site.engine(model="slow", timing={"speed": 0.1}, responses={"tokens_min": 20_000, "tokens_max": 20_000})
    router = shared_site.router([*engines, slow], picker=PICKER, max_body_bytes=BODY_BYTES_MAX, access_log=True)
    return SimpleNamespace(router=router, engines=engines, slow=slow, urls=shared_site.envoy([router], engines[:2]).urls)


@pytest.fixture(autouse=True)
def leaves_nothing(request):
    fleet = request.getfixturevalue("fleet")
    for engine in fleet.engines:
        engine.seen.clear()
        engine.routes["/v1/completions"] = engine.complete
    yield
    await_idle(fleet.router)


def complete(fleet, style, body=BODY, **headers):
    return client.post(f"{fleet.urls[style]}/v1/completions", body, {name.replace("_", "-"): value for name, value in headers.items()})


def received(fleet):
    [request] = [request for engine in fleet.engines for request in engine.completions()]
    return request


def at(engine):
    return engine.url.removeprefix("http://")


@pytest.mark.parametrize("style", STYLES)
def test_engine_gets_the_whole_body_and_no_header_that_only_the_picker_may_set(fleet, style):
    other = MockEngine()
    names = [DESTINATION, "x-prefiller-host-port", "x-encoder-hosts-ports", "x-kv-cache-source-host-port", "x-data-parallel-host-port"]
    names += ["x-llm-d-prefiller-host-port", "x-llm-d-encoder-hosts-ports", "x-llm-d-not-invented-yet", "x-prefiller-url"]
    forged = dict.fromkeys(names, at(other)) | {"x-data-parallel-rank": "1", "x-cairn-class": "a", "accept-encoding": "gzip"}
    body = BODY | {"stream": True, "padding": "x" * 300_000}
    assert complete(fleet, style, body, mine="kept", traceparent=f"00-{'a' * 32}-{'b' * 16}-01", **forged).status == 200
    request = received(fleet)
    assert request.json() == body | {"stream_options": {"include_usage": True}}
    assert [name for name in forged if name in request.headers] == [DESTINATION]
    assert request.headers.get_all(DESTINATION)[0] in map(at, fleet.engines) and len(request.headers.get_all(DESTINATION)) == 1
    assert request.headers["mine"] == "kept" and "a" * 32 in request.headers["traceparent"] and not other.seen
    assert style == "header" or request.headers["content-length"] == str(len(request.body))


@pytest.mark.parametrize("style", STYLES)
def test_lax_bodies_lose_only_the_fields_of_the_router(fleet, style):
    for name, value in VALUES.items():
        for engine in fleet.engines:
            engine.seen.clear()
            engine.routes["/v1/completions"] = lambda _: Reply(200, {})
        body = with_own_fields(value).encode("utf-16", "surrogatepass")
        assert complete(fleet, style, body).status == 200, name
        assert is_forwarded(body, json.loads(received(fleet).body)), name


@pytest.mark.parametrize("style", STYLES)
def test_large_empty_and_failed_responses_arrive_as_they_are(fleet, style):
    for reply in (Reply(200, "y" * 300_000), Reply(200, ""), Reply(400, "wrong")):
        for engine in fleet.engines:
            engine.routes["/v1/completions"] = lambda _, reply=reply: reply
        response = complete(fleet, style)
        assert (response.status, response.body.decode()) == (reply.status, reply.body)


@pytest.mark.parametrize("style", STYLES)
def test_requests_without_a_body_and_with_another_path(fleet, style):
    for engine in fleet.engines:
        engine.routes["/v1/responses/resp_1"] = lambda _: Reply(200, "stored")
    # It names no model, so the simulated engine may get it too, which doesn't have the path. Envoy adds the header for engines.
    response = client.get(f"{fleet.urls[style]}/v1/responses/resp_1")
    assert (response.body == b"stored" or response.status == 404) and "x-envoy-upstream-service-time" in response.headers
    assert client.post(f"{fleet.urls[style]}/invocations", BODY).status == 200
    assert received(fleet).json() == BODY


def test_subset_hint(fleet):
    for engine in fleet.engines[:2] * 2:
        before = len(engine.completions())
        assert complete(fleet, "metadata", x_test_subset=f"127.0.0.2, {at(engine)}").status == 200
        assert len(engine.completions()) == before + 1
    assert complete(fleet, "metadata", x_test_subset="127.0.0.1").status == 200
    response = complete(fleet, "metadata", x_test_subset="127.0.0.1:1")
    assert (response.status, response.json()["error"]["code"], response.headers["retry-after"]) == (503, "no_endpoint", "1")


def test_load_moves_to_the_endpoint_that_served(shared_site):
    """Istio silently takes another endpoint if the picked one isn't in its pool."""
    unknown, known = (shared_site.engine(timing={"speed": 0.1}, responses={"tokens_min": 20_000, "tokens_max": 20_000}) for _ in range(2))
    router = shared_site.router([unknown, known], picker=PICKER, policy="round-robin")
    url = shared_site.envoy([router], [known]).urls["metadata"]
    body = BODY | {"stream": True, "max_tokens": 20_000}
    with begin(url, body) as first, begin(url, body) as second:
        assert first.recv(1) and second.recv(1)
        assert {worker["engine_url"]: worker["own_requests"] for worker in router.status()["workers"]} == {unknown.url: 0, known.url: 2}
        assert metric(router, 'retries_total{reason="gateway"}') >= 1
    await_idle(router)


@pytest.mark.parametrize("style", STYLES)
def test_oversized_and_malformed_bodies(fleet, style):
    large = json.dumps(BODY | {"padding": "x" * BODY_BYTES_MAX}).encode()
    assert complete(fleet, style, large).json()["error"]["code"] == "body_too_large"
    connection = client.connect(fleet.urls[style])
    connection.request("POST", "/v1/completions", iter([large[:1000], large[1000:]]))
    assert connection.getresponse().status == 413
    for body in (b'{"model": "m", "prompt": ', b"\xff", b""):
        assert complete(fleet, style, body).status == 400
    assert not any(engine.completions() for engine in fleet.engines)


@pytest.mark.parametrize("style", STYLES)
def test_client_leaves_in_its_body_and_before_the_response(fleet, style):
    with begin(fleet.urls[style], b'{"model": ', length=1000):
        await_metric(fleet.router, "in_flight", 1)
    await_idle(fleet.router)
    release = threading.Event()
    for engine in fleet.engines:
        engine.routes["/v1/completions"] = lambda _: release.wait(HANG_SECONDS) and events()
    with begin(fleet.urls[style], BODY):
        await_metric(fleet.router, "reservations", 1)
    await_idle(fleet.router)
    release.set()


def test_many_clients_that_leave_their_streams_disturb_no_other(fleet):
    body = {"model": "slow", "prompt": "Hello", "stream": True, "max_tokens": 20_000}
    with begin(fleet.urls["header"], body) as staying:
        leaving = [begin(fleet.urls["header"], body) for _ in range(60)]
        assert all(connection.recv(1) for connection in leaving[:5])
        for connection in leaving:
            connection.close()
        await_metric(fleet.router, "reservations", 1)
        response = http.client.HTTPResponse(staying)
        response.begin()
        assert response.status == 200 and all(response.readline() for _ in range(20))
        response.close()


def test_engine_that_has_died_is_avoided_after_its_health_checks(shared_site):
    dead, alive = shared_site.engine(), MockEngine()
    router = shared_site.router([dead, alive], picker=PICKER, policy="round-robin")
    envoy = shared_site.envoy([router], [])
    dead.role.kill()
    assert {client.post(f"{envoy.urls['header']}/v1/completions", BODY).status for _ in range(2)} <= {200, 503}
    wait_until("a check of the engine", lambda: not router.reaches([dead]))
    assert {client.post(f"{envoy.urls['header']}/v1/completions", BODY).status for _ in range(2)} == {200}
    await_idle(router)
    assert envoy.stat("cluster.pickers.ssl.versions.TLSv1.2") > 0


def test_gateway_answers_by_itself(fleet):
    with begin(fleet.urls["impatient"], b'{"model": ', length=1000) as connection:
        assert connection.recv(12) == b"HTTP/1.1 408"


def test_gateway_that_sends_no_bodies_is_told_what_to_change(fleet):
    response = complete(fleet, "bodiless")
    assert response.status == 500 and "FULL_DUPLEX_STREAMED" in response.json()["error"]["message"]


def test_split_goes_to_the_sidecar_without_tls(shared_site):
    prefill, decode = sglang(disaggregation_mode="prefill"), sglang(disaggregation_mode="decode")
    router = shared_site.router([prefill, decode], ["prefill", "decode"], picker=PICKER | {"tls": "off"})
    url = shared_site.envoy([router], [prefill, decode], tls=False).urls["metadata"]
    for streamed in (True, False):
        body = BODY | {"stream": streamed}
        names = ["x-llm-d-prefiller-host-port", "x-prefiller-host-port"]
        assert client.post(f"{url}/v1/completions", body, dict.fromkeys(names, at(decode))).status == 200
        assert [decode.completions()[-1].headers.get_all(name) for name in names] == [[at(prefill)]] * 2
        await_idle(router)
    assert not prefill.completions()
    wait_until("the count", lambda: metric(router, 'splits_total{reason="sidecar"}') == 2)
