"""A request gets the same response over HTTP/2 as over HTTP/1.1, and can't harm the others on its connection."""

import json
import select
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import product
from urllib.parse import urlsplit

import pytest
from client import connect
from http2_client import Http2Client
from mock_engine import MockEngine, Reply, vllm_metrics
from other_router import OtherRouter, checks
from testkit import HANG_SECONDS, wait_until

PATH, AUDIO = "/v1/completions", "/v1/audio/transcriptions"
JSON = [("content-type", "application/json")]
FORM = [("content-type", "multipart/form-data; boundary=x")]
LITTLE_MEMORY = {"max_body_bytes": 1 << 20, "body_memory_bytes": 2 << 20, "queue": {"enabled": False}}


def completion(padding=0, **fields):
    return json.dumps({"model": "m", "prompt": [1, 2, 3], "max_tokens": 1, "padding": "x" * padding, **fields}).encode()


def form(size):
    part = b'--x\r\ncontent-disposition: form-data; name="%s"\r\n\r\n%s\r\n'
    return part % (b"model", b"m") + part % (b"file", bytes(size)) + b"--x--\r\n"


def length(body):
    return [("content-length", str(len(body)))]


def post(client, body, path=PATH, headers=JSON):
    return client.open("POST", path, headers + length(body), body)


class WaitingEngine(MockEngine):
    """Responds to the requests of the user `waits` only after `released` is set."""

    def __init__(self):
        super().__init__(routes={AUDIO: lambda request: Reply(200, {"text": str(len(request.body))})})
        self.released, self.held = threading.Event(), []

    def complete(self, request):
        if request.json().get("user") == "waits":
            self.held.append(request)
            self.released.wait(HANG_SECONDS)
        return super().complete(request)

    def hold(self, client, padding=0, **fields):
        count, stream = len(self.held), post(client, completion(padding, user="waits", **fields))
        client.wait("the engine has the request", lambda: len(self.held) > count)
        return stream


def over_http1(url, method, path, headers, body):
    with closing(connect(url)) as connection:
        connection.putrequest(method, path)
        is_chunked = body is not None and "content-length" not in dict(headers)
        for name, value in headers + [("transfer-encoding", "chunked")] * is_chunked:
            connection.putheader(name, value)
        # The router may respond and close before it has read all of a head.
        with suppress(ConnectionError):
            connection.endheaders(body, encode_chunked=is_chunked)
        response = connection.getresponse()
        return response.status, response.headers["content-length"]


def test_both_versions_get_the_same_response(today):
    router = today.router([today.engine()], **LITTLE_MEMORY)
    client, small, large = Http2Client(router.url), completion(), completion(2 << 20)

    def many(count):
        return [(f"x-{number}", "1") for number in range(count)]

    for name, status, method, path, headers, body in [
        ("a large token", 200, "POST", PATH, [("x-token", "t" * 70_000)], small),
        ("a very large head", 200, "POST", PATH, [("x-token", "t" * 400_000)], small),
        ("too large a head", 431, "GET", "/livez", [("x-token", "t" * 420_000)], None),
        ("many headers", 200, "POST", PATH, many(450), small),
        ("too many headers", 431, "GET", "/livez", many(520), None),
        ("a long target", 200, "POST", f"{PATH}?{'q' * 60_000}", [], small),
        ("no length", 200, "POST", PATH, JSON, completion(500_000)),
        ("too large a body", 413, "POST", PATH, length(large), large),
        ("too large a body without a length", 413, "POST", PATH, [], large),
        ("an unread body", 404, "POST", "/nothing", length(large), large),
        ("HEAD", 200, "HEAD", "/v1/models", [], None),
        ("HEAD with an error", 404, "HEAD", "/nothing", [], None),
    ]:
        first, size = over_http1(router.url, method, path, headers, body)
        second = client.finish(client.open(method, path, headers, body))
        assert (first, second.status) == (status, status), name
        if method == "HEAD":
            assert (second.body, second.headers["content-length"]) == (b"", size), name
    assert client.finish(client.open("GET", "/livez", [("x-token", "t" * 1_500_000)])).status == 431
    assert client.finish(post(client, small)).status == 200


def test_cookies_are_joined_and_the_authority_is_the_host(today):
    engine = MockEngine()
    client = Http2Client(today.router([engine]).url)
    cookies = [f"c{number}=1" for number in range(600)]
    assert client.finish(post(client, completion(), headers=[("cookie", each) for each in cookies])).status == 200
    assert engine.completions()[-1].headers.get_all("cookie") == ["; ".join(cookies)]
    # Only a loopback name admits an operator without a token.
    client.authority = "api.example"
    assert client.finish(client.open("GET", "/cairn/status", [("host", "127.0.0.1")])).status == 401


def test_websocket_handshake_gets_426(today):
    engine = MockEngine()
    router = today.router([engine])
    client = Http2Client(router.url)
    for path in "/v1/responses", "/responses", "/v1/realtime?model=m":
        assert over_http1(router.url, "GET", path, [("connection", "Upgrade"), ("upgrade", "WebSocket")], None)[0] == 426
        response = client.finish(client.open("CONNECT", path, [(":protocol", "websocket")], ends=False))
        assert (response.status, json.loads(response.body)["error"]["code"]) == (426, "websocket_unsupported")
    # Java's client offers this with each request.
    assert over_http1(router.url, "GET", "/v1/models", [("connection", "Upgrade"), ("upgrade", "h2c")], None)[0] == 200


def cancel_many(client):
    for _ in range(10_000):
        client.cancel(post(client, completion()))


def send_malformed(client):
    for _ in range(3):
        for stream in [client.open("GET", "/livez", [("content-length", "x")]) for _ in range(500)]:
            client.finish(stream)


def connect_with_body(client):
    headers = [(":protocol", "websocket"), ("content-length", "5")]
    for stream in [client.open("CONNECT", "/v1/responses", headers, ends=False) for _ in range(3)]:
        client.finish(stream)


def get_rejected(client):
    for _ in range(3):
        for stream in [post(client, completion(model="unknown")) for _ in range(500)]:
            assert client.finish(stream).status == 404


@pytest.mark.parametrize("disturb", [cancel_many, send_malformed, connect_with_body, get_rejected])
def test_one_user_cuts_nobody(today, disturb):
    engine = WaitingEngine()
    client = Http2Client(today.router([engine]).url)
    other = engine.hold(client)
    disturb(client)
    assert client.finish(post(client, completion())).status == 200
    engine.released.set()
    assert client.finish(other).status == 200


def test_exceeded_share_closes_only_an_idle_connection(today):
    engine = WaitingEngine()
    queue = {"enabled": False, "classes": {"batch": -10}, "service_tiers": {"flex": "batch"}}
    client = Http2Client(today.router([engine], **LITTLE_MEMORY | {"queue": queue}).url)
    first = engine.hold(client, 700_000, service_tier="flex")
    for _ in range(5):
        assert client.finish(post(client, completion(700_000, service_tier="flex"))).status == 429
    assert client.finish(post(client, completion())).status == 200
    engine.released.set()
    client.wait("the connection's end", lambda: client.is_closed)
    assert first.status == 200


def test_paused_bodies_delay_nobody_and_have_bounded_memory(today):
    engine = WaitingEngine()
    router = today.router([engine], **LITTLE_MEMORY)
    clients = [Http2Client(router.url) for _ in range(2)]
    for size in 1_000_000, 1_000_000, 200_000:
        engine.hold(clients[0], size)
    before, body = router.role.peak_bytes(), completion(200_000)
    paused = []
    for client in clients:
        for _ in range(20):
            paused += [post(client, body) for _ in range(50)]
            assert client.finish(post(client, completion())).status == 200
    # 992 bodies may pause in 128 MiB. Each has its first 64 KiB and 132 KiB in its window, in buffers of up to twice that size.
    # Without the limit, the router would need 740 MiB.
    clients[1].wait("the rest is rejected", lambda: sum(stream.status == 503 for stream in paused) == 2_000 - 992)
    assert router.role.peak_bytes() - before < 480 << 20
    for client in clients:
        client.close()
    engine.released.set()


def test_slow_uploads_do_not_count_their_whole_windows(today):
    client, body = Http2Client(today.router([WaitingEngine()], **{**LITTLE_MEMORY, "max_body_bytes": 2 << 20}).url), form(1_200_000)
    uploads = []
    # There is memory for 128 windows.
    for _ in range(140):
        uploads.append(client.open("POST", AUDIO, FORM + length(body), body[:70_000], ends=False))
        assert client.finish(client.open("GET", "/livez")).status == 200
    for stream in uploads:
        client.send(stream, body[70_000:], ends=True)
        assert client.finish(stream).status == 200


def test_uploads_that_wait_have_bounded_memory(today):
    engine = WaitingEngine()
    engine.routes["/is_paused"] = lambda _: Reply(200, {"is_paused": not engine.released.is_set()})
    engine.released.set()
    router = today.router([engine], body_memory_bytes=128 << 20, queue={"wait_for_pause_ms": 600_000})
    engine.released.clear()
    today.eventually("the router notices", 0, lambda: not router.reaches([engine]))
    client, body, uploads = Http2Client(router.url), form(1_200_000), []
    for _ in range(150):
        uploads.append(post(client, body, AUDIO, FORM))
        assert client.finish(client.open("GET", "/livez")).status == 200
    # There is memory for 128 windows.
    client.wait("the rest is rejected", lambda: sum(stream.status == 503 for stream in uploads) >= 150 - 128)
    engine.released.set()
    statuses = [client.finish(stream).status for stream in uploads]
    assert sorted(statuses) == [200] * 128 + [503] * (150 - 128)
    assert client.finish(post(client, body, AUDIO, FORM)).status == 200


def test_tiny_frames_of_a_paused_body_take_little_memory(today):
    engine = WaitingEngine()
    router = today.router([engine], **LITTLE_MEMORY)
    client, body = Http2Client(router.url), completion(400_000)
    for size in 1_000_000, 1_000_000, 200_000:
        engine.hold(client, size)
    paused = client.open("POST", PATH, JSON + length(body), body[:100_000], ends=False)
    assert client.finish(post(client, completion())).status == 200
    before = router.role.peak_bytes()
    for at in range(100_000, 105_000):
        client.send(paused, body[at : at + 1])
        client.send_filler(16_000)
    assert client.finish(post(client, completion())).status == 200
    # If each frame kept its read buffer, the router would need 80 MiB.
    assert router.role.peak_bytes() - before < 16 << 20
    client.send(paused, body[105_000:], ends=True)
    engine.released.set()
    assert client.finish(paused).status == 200
    assert engine.completions()[-1].json()["padding"] == "x" * 400_000


def test_unread_bodies_count_during_the_search_for_a_model(today):
    client = Http2Client(today.router([MockEngine()], **LITTLE_MEMORY).url)
    streams = [client.open("GET", "/v1/models/unknown", ends=False) for _ in range(500)]
    assert client.finish(client.open("GET", "/livez")).status == 200
    for stream in streams:
        client.send(stream, b"", ends=True)
    # There is memory for 128 windows.
    assert {client.finish(stream).status for stream in streams} == {404, 503}


def test_slow_readers_delay_nobody_and_stop_their_engine(today):
    written = []

    def long_file(_):
        return Reply(200, (written.append(1) or "x" * (1 << 20) for _ in range(256)), {"content-type": "audio/wav"})

    client = Http2Client(today.router([MockEngine(routes={"/v1/audio/speech": long_file})]).url)
    readers = [post(client, b'{"model": "m"}', "/v1/audio/speech") for _ in range(4)]
    for stream in readers:
        stream.reads = False
    client.wait("the windows are full", lambda: all(len(stream.body) == 65_535 for stream in readers))
    for _ in range(50):
        assert client.finish(post(client, completion())).status == 200
    # Most of that is in the buffers of the engine's sockets.
    assert len(written) < 4 * 64


def test_unread_own_responses_hold_no_places(today):
    router = today.router([MockEngine()])
    # These requests would take all 32,768 places.
    unread = []
    for _ in range(32):
        client = Http2Client(router.url, window=0)
        unread.append(client)
        streams = [client.open("GET", "/livez") for _ in range(1_024)]
        client.wait("the heads", lambda streams=streams: all(stream.status for stream in streams))
        # On a busy machine, this loop takes longer than the router keeps a silent connection.
        for each in unread:
            each.answer_pings()

    # The memory for such responses is used up, so all but a connection's own eight end with their heads.
    assert sum(stream.is_over for stream in streams) == 1_024 - 8
    other = Http2Client(router.url)
    assert other.finish(post(other, completion())).status == 200
    assert other.finish(other.open("GET", "/livez")).body == b"live\n"


def test_body_of_a_mebibyte_needs_no_round_trip(today):
    client = Http2Client(today.router([MockEngine()]).url)
    assert client.finish(client.open("GET", "/livez")).status == 200
    stream = post(client, completion(1_000_000))
    assert not stream.unsent and client.finish(stream).status == 200


@pytest.mark.parametrize("recipient", ["the engine", "the router behind this one"])
def test_upload_that_nobody_reads_ends_with_an_error(today, recipient):
    engine, other = MockEngine(), OtherRouter()
    engine.unread_paths = other.unread_paths = {AUDIO}
    passing = {"policy": "pass-through", "pass_through_url": other.url} if "router" in recipient else {}
    client = Http2Client(today.router([engine], body_timeout_ms=2_000, **passing).url)
    response = client.finish(post(client, form(25 << 20), AUDIO, FORM))
    error = json.loads(response.body)["error"]
    assert (response.status, error["code"]) == (504, "upload_stalled") and error["message"].startswith(recipient)


def test_upload_that_is_reset_without_an_error_is_not_complete(today):
    engine = WaitingEngine()
    client = Http2Client(today.router([engine]).url)
    # This body would be valid if it ended here.
    stream = client.open("POST", PATH, JSON, completion(user="left"), ends=False)
    assert client.finish(post(client, completion())).status == 200
    client.cancel(stream, code=0)
    assert client.finish(post(client, completion())).status == 200
    assert [request.json().get("user") for request in engine.completions()] == [None, None]


def test_connection_without_a_whole_preface_is_closed(today):
    address = urlsplit(today.router([MockEngine()]).url)
    with socket.create_connection((address.hostname, address.port), timeout=HANG_SECONDS) as connection:
        connection.sendall(b"PRI * HTTP/2.0")
        while connection.recv(1_000):
            pass


def upload(url, version, path, headers, body, parts):
    """Sends a part of each size in `parts`, ten in a second, until the router responds. Returns the status."""
    client, connection = Http2Client(url), connect(url)
    with closing(client), closing(connection):
        if version == 2:
            stream = client.open("POST", path, headers + length(body), ends=False)
        else:
            connection.request("POST", path, None, dict(headers + length(body)))
        for size in parts:
            part, body, due = body[:size], body[size:], time.monotonic() + 0.1
            if version == 2:
                client.send(stream, part, ends=not body)
                client.wait("the next part's time", lambda due=due: time.monotonic() > due)
                has_response = stream.is_over
            else:
                connection.send(part)
                has_response = bool(select.select([connection.sock], [], [], 0.1)[0])
            if has_response or not body:
                break
        return client.finish(stream).status if version == 2 else connection.getresponse().status


def test_steady_upload_is_served_and_a_dripping_one_is_cut(today):
    own = today.router([WaitingEngine()], body_timeout_ms=4_000)
    other = OtherRouter(lambda _: Reply(200, {"text": "yes"}))
    passing = today.router([MockEngine()], body_timeout_ms=4_000, policy="pass-through", pass_through_url=other.url)
    bodies = [(PATH, JSON, completion(2_000_000)), (AUDIO, FORM, form(2_000_000))]
    # The steady upload takes six seconds. The dripping one would go on for longer than the test waits.
    lines = [(200, [33_000] * 70), (408, [100_000]), (408, [100_000] + [50] * 10 * HANG_SECONDS)]
    cases = [
        (status, (router.url, version, *body, parts))
        for router, version, body, (status, parts) in product((own, passing), (1, 2), bodies, lines)
    ]
    with ThreadPoolExecutor(len(cases)) as pool:
        started = time.monotonic()
        statuses = list(pool.map(lambda case: upload(*case[1]), cases))
    assert statuses == [status for status, _ in cases]
    assert time.monotonic() - started < HANG_SECONDS


def test_engine_is_stalled_only_after_it_has_the_whole_upload(today):
    released = threading.Event()
    counters = "".join(f'vllm:{kind}_tokens_total{{engine="0",model_name="m"}} 5\n' for kind in ("prompt", "generation"))
    metrics = Reply(200, vllm_metrics()(None).body + counters, {"content-type": "text/plain"})
    engine = MockEngine(routes={AUDIO: lambda _: Reply(200, {"text": released.wait(HANG_SECONDS)}), "/metrics": lambda _: metrics})
    # Like an engine for speech, it rejects probes.
    engine.intercept = lambda request: Reply(404) if request.path == PATH else None
    router, body = today.router([engine]), form(200_000)
    with closing(connect(router.url)) as connection:
        connection.request("POST", AUDIO, body[:100_000], dict(FORM + length(body)))
        # A stall takes three seconds.
        until = time.monotonic() + 7
        wait_until("the upload has paused", lambda: "stalled" in checks(router) or time.monotonic() > until, pause=0.2)
        assert "stalled" not in checks(router)
        connection.send(body[100_000:])
        wait_until("the engine is stalled", lambda: "stalled" in checks(router), pause=0.2)
        released.set()
        assert connection.getresponse().status == 200


def test_error_keeps_its_status_after_a_slow_upload(today):
    engine = MockEngine(routes={PATH: lambda _: time.sleep(0.2) or Reply(400, {"error": {"message": "too long"}})})
    router = today.router([engine], queue={"keep_alive_after_ms": 6_000})
    # The upload takes seven seconds.
    assert upload(router.url, 1, PATH, JSON, completion(700_000, stream=True), [10_000] * 80) == 400
