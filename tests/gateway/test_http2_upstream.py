"""Behind Envoy, the users of a router share one HTTP/2 connection. None of them ends or blocks it."""

import json
import signal
from contextlib import ExitStack, closing

import client
import pytest
from http2_client import Http2Client
from http2_gateway import ROUTER_HEADER, Http2Gateway
from mock_engine import MockEngine, Reply
from testbed import Testbed
from testkit import cairn_binary, tool, wait_until

BODY = {"model": "m", "prompt": [1, 2, 3]}
HEADERS = {ROUTER_HEADER: "router"}
SPEECH = "/v1/audio/speech"


def long_file(_):
    return Reply(200, ("x" * (1 << 20) for _ in range(256)), {"content-type": "audio/wav"})


@pytest.fixture
def behind_envoy(tmp_path):
    tool("envoy")
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as bed:
        router = bed.router([MockEngine(routes={SPEECH: long_file})])
        gateway = Http2Gateway(tmp_path, {"router": router.url})
        try:
            assert_served(gateway)
            yield router, gateway
        finally:
            gateway.stop()


def assert_served(gateway):
    assert client.post(f"{gateway.url}/v1/completions", BODY, HEADERS).status == 200
    assert gateway.stat("cluster.router.upstream_cx_total") == 1


def send_all(stack, gateway, count, path):
    for _ in range(count):
        stack.enter_context(closing(client.connect(gateway.url))).request("POST", path, json.dumps(BODY), HEADERS)


def test_script_is_cancelled_while_the_router_stalls(behind_envoy):
    router, gateway = behind_envoy
    router.role.signal(signal.SIGSTOP)
    try:
        with ExitStack() as stack:
            send_all(stack, gateway, 200, "/v1/completions")
            wait_until("Envoy has sent the requests", lambda: gateway.stat("cluster.router.upstream_rq_active") == 200)
        wait_until("Envoy has reset them", lambda: gateway.stat("cluster.router.upstream_rq_active") == 0)
    finally:
        router.role.signal(signal.SIGCONT)
    assert_served(gateway)


def test_unusual_requests_keep_the_connection(behind_envoy):
    _, gateway = behind_envoy
    handshake = HEADERS | {"connection": "upgrade", "upgrade": "websocket"}
    assert client.send("HEAD", f"{gateway.url}/v1/models", None, HEADERS).status == 200
    assert client.get(f"{gateway.url}/v1/models", HEADERS | {"cookie": "a=1; " * 200 + "b=" + "x" * 50_000}).status == 200
    assert client.get(f"{gateway.url}/v1/responses", handshake).status == 426
    assert client.get(f"{gateway.url}/v1/responses", handshake | {"content-length": "5"}).status >= 400
    assert_served(gateway)


def test_path_in_another_encoding_keeps_the_connection(behind_envoy):
    _, gateway = behind_envoy
    with closing(Http2Client(gateway.url)) as user:
        statuses = [user.finish(user.open("GET", path, list(HEADERS.items()))).status for path in ("/v1/models", b"/v1/models?q=caf\xe9")]
    assert statuses == [200, 400]
    assert_served(gateway)


def test_clients_that_read_nothing_block_nobody(behind_envoy):
    _, gateway = behind_envoy
    with ExitStack() as stack:
        send_all(stack, gateway, 8, SPEECH)

        def paused():
            stat = "cluster.router.upstream_flow_control_{}_reading_total"
            return gateway.stat(stat.format("paused")) - gateway.stat(stat.format("resumed"))

        wait_until("Envoy stops reading the responses", lambda: paused() >= 8)
        for _ in range(20):
            assert_served(gateway)
