"""A request without a stream that the working set holds gets status 200 and whitespace. A later error breaks its connection."""

import http.client
import json
import re
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from client import Headers, Response, connect, get, post
from held_requests import Call, first_turn, hold, in_thread, queue_up
from http2_client import Http2Client
from mock_engine import CUT, MockEngine, Reply, Request, events
from testbed import Router, Testbed
from testkit import HANG_SECONDS, wait_until

PATH = "/v1/completions"
ANSWER = {"choices": [{"index": 0, "text": "hello", "finish_reason": "length"}]}
ERROR = {"error": {"message": "too long", "type": "BadRequestError", "code": 400}}
INTERNAL_ERROR = 2
GATEWAY_TIMEOUT = "x-envoy-expected-rq-timeout-ms"


def completion(name: str) -> dict[str, object]:
    return {"model": "m", "user": name, "prompt": first_turn(name), "max_tokens": 1}


def call(name: str, path: str = PATH, body: object = None, headers: Headers | None = None) -> Call:
    return lambda router: post(router.url + path, body or completion(name), {"x-request-id": name, **(headers or {})})


def torn() -> Iterator[str]:
    yield '{"choices": ['
    raise ConnectionError


def respond(request: Request) -> Reply:
    replies = {
        "invalid": Reply(400, ERROR),
        "busy": Reply(429, ERROR),
        "cut": CUT,
        "torn": Reply(200, torn()),
        "text": Reply(200, "hello", {"content-type": "text/plain"}),
        "compressed": Reply(200, ANSWER, {"content-encoding": "br"}),
        "events": events(ANSWER),
    }
    return replies.get(request.json().get("user"), Reply(200, ANSWER))


def logged(router: Router, name: str) -> tuple[int, str | None]:
    """The status and the error code in a request's line of the access log."""
    line = wait_until("the line", lambda: re.search(f'access: .*request_id="{name}".*', router.role.text()))[0]
    fields = dict(re.findall(r'(\w+)="?([^" ]*)', line))
    return int(fields["status"]), fields.get("code")


def assert_kept_alive(response: Response) -> None:
    assert (response.status, response.body[:2], response.json()) == (200, b" \n", ANSWER)
    assert response.headers["content-type"] == "application/json" and "content-length" not in response.headers


def test_each_api_gets_whitespace_before_its_json(today: Testbed) -> None:
    def turns() -> list[dict[str, str]]:
        return [{"role": "user", "content": first_turn("a")}]

    bodies: dict[str, dict[str, object]] = {
        PATH: completion("a"),
        "/v1/chat/completions": {"messages": turns()},
        "/v1/messages": {"messages": turns(), "max_tokens": 1},
        "/v1/responses": {"input": first_turn("a")},
        "/generate": {"input_ids": [11] * 8_000},
        "/inference/v1/generate": {"token_ids": [12] * 8_000, "sampling_params": {}},
    }
    calls = [call(path, path, {"model": "m", **body}) for path, body in bodies.items()]
    waits = hold(today, dict.fromkeys(bodies, respond), calls)
    for path, result in zip(bodies, waits.release(), strict=True):
        assert_kept_alive(result.result())
        assert (result.result().headers["x-request-id"], logged(waits.router, path)) == (path, (200, None))
    assert not re.search(r'reason="hold_ended".*\} [1-9]', get(f"{waits.router.url}/metrics").body.decode())


@pytest.mark.parametrize(
    "outcomes",
    [
        {"invalid": (400, None), "text": (200, "failed"), "compressed": (200, "failed"), "events": (200, "failed")},
        {"cut": (502, "engine_failed")},
        {"torn": (200, "upstream_cut"), "busy": (429, None)},
    ],
    ids=",".join,
)
def test_error_after_the_status_breaks_the_connection(today: Testbed, outcomes: dict[str, tuple[int, str | None]]) -> None:
    waits = hold(today, {PATH: respond}, [call(name) for name in outcomes])
    for name, result in zip(outcomes, waits.release(), strict=True):
        with pytest.raises(http.client.IncompleteRead) as raised:
            result.result()
        # A client that overlooks the break finds no JSON either.
        assert raised.value.partial.strip() in (b"", b'{"choices": [')
        assert logged(waits.router, name) == outcomes[name]
    metrics = get(f"{waits.router.url}/metrics").body.decode()
    for status, label in ((400, "4xx"), (429, "429"), (502, "5xx")):
        expected = sum(outcome[0] == status for outcome in outcomes.values())
        assert f'cairn_router_requests_total{{endpoint="completions",status="{label}"}} {expected}\n' in metrics


def test_error_resets_only_its_own_http2_stream(today: Testbed) -> None:
    def over_http2(name: str) -> Call:
        def send(router: Router) -> Any:
            with closing(Http2Client(router.url)) as client:
                stream = client.finish(client.open("POST", PATH, [], json.dumps(completion(name)).encode()))
                assert client.finish(client.open("GET", "/livez")).status == 200
                return stream

        return send

    served, failed = (result.result() for result in hold(today, {PATH: respond}, [over_http2("a"), over_http2("invalid")]).release())
    assert (served.status, served.reset, served.body[:2], json.loads(served.body)) == (200, None, b" \n", ANSWER)
    assert (failed.status, failed.reset, failed.body.strip()) == (200, INTERNAL_ERROR, b"")


def test_client_leaves_and_router_stops_during_the_hold(today: Testbed) -> None:
    def begin(router: Router) -> http.client.HTTPConnection:
        connection = connect(router.url)
        connection.request("POST", PATH, json.dumps(completion("leaves")), {"x-request-id": "leaves"})
        return connection

    waits = hold(today, {PATH: respond}, [begin, call("stays")])
    with closing(waits.results[0].result()) as connection, connection.getresponse() as response:
        assert [response.readline(), response.readline()] == [b" \n"] * 2
    assert logged(waits.router, "leaves") == (499, "client_gone")
    waits.router.role.signal(signal.SIGTERM)
    assert_kept_alive(waits.results[1].result())
    waits.release()


def test_requests_that_cannot_be_kept_alive_keep_their_status(today: Testbed) -> None:
    def over_http10(router: Router) -> Response:
        host, port = router.url.removeprefix("http://").split(":")
        body = json.dumps(completion("invalid"))
        with socket.create_connection((host, int(port)), HANG_SECONDS) as connection:
            connection.sendall(f"POST {PATH} HTTP/1.0\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())
            response = http.client.HTTPResponse(connection)
            response.begin()
            return Response(response.status, response.headers, response.read())

    waits = hold(today, dict.fromkeys((PATH, "/invocations"), respond), [over_http10, call("invalid", "/invocations")])
    assert [result.result().status for result in waits.release()] == [400, 400]


def test_request_that_fits_no_engine_keeps_its_status(today: Testbed) -> None:
    limit = 30_000
    turns = [{"role": "user", "content": first_turn("a")}]
    bodies: dict[str, dict[str, object]] = {
        PATH: {"prompt": [[9] * 20, [10] * 8_000], "max_tokens": limit},
        "/v1/chat/completions": {"messages": turns, "max_completion_tokens": limit},
        "/v1/messages": {"messages": turns, "max_tokens": limit},
        "/v1/responses": {"input": first_turn("a"), "max_output_tokens": limit},
        "/generate": {"input_ids": [11] * 8_000, "sampling_params": {"max_new_tokens": limit}},
        "/inference/v1/generate": {"token_ids": [12] * 8_000, "sampling_params": {"max_tokens": limit}},
    }
    calls = [call(path, path, {"model": "m", "user": "invalid", **body}) for path, body in bodies.items()]
    fitting = call("a", PATH, {"model": "m", "prompt": [13] * 8_000, "max_tokens": 24_000})
    *rejected, served = hold(today, dict.fromkeys(bodies, respond), [*calls, fitting]).release()
    assert [(result.result().status, result.result().json()) for result in rejected] == [(400, ERROR)] * len(bodies)
    assert_kept_alive(served.result())


def test_retry_of_an_sdk_gets_the_status_of_any_error(today: Testbed) -> None:
    calls = [call("invalid", headers={"x-stainless-retry-count": str(count)}) for count in range(3)]
    first, *retries = hold(today, {PATH: respond}, calls).release()
    assert isinstance(first.exception(), http.client.IncompleteRead)
    assert [(result.result().status, result.result().json()) for result in retries] == [(400, ERROR)] * 2


def test_gateways_timeout_ends_the_hold(today: Testbed) -> None:
    calls = [call("a", headers={GATEWAY_TIMEOUT: timeout_ms}) for timeout_ms in ("200", "600000")]
    short, long = (result.result() for result in hold(today, {PATH: respond}, calls).release())
    assert (short.status, short.body) == (200, json.dumps(ANSWER).encode())
    assert_kept_alive(long)


@pytest.mark.parametrize(
    ("more", "headers"),
    [
        ({"max_tokens": 30_000}, {}),
        ({}, {"x-stainless-retry-count": "1"}),
        ({}, {GATEWAY_TIMEOUT: "200"}),
        ({"stream": True}, {GATEWAY_TIMEOUT: "200"}),
    ],
    ids=["too_long", "retry", "gateway", "gateway_with_stream"],
)
def test_short_hold_ends_although_earlier_ones_last(today: Testbed, more: dict[str, object], headers: Headers) -> None:
    def metrics_during_a_hold() -> str | None:
        """None if the machine took longer than the hold."""
        waits = queue_up(today, {PATH: respond}, [call("early")], 20_000)
        wait_until("the hold begins", lambda: waits.count("working_set"))
        late = in_thread(lambda: call("late", PATH, completion("late") | more, headers)(waits.router))
        wait_until("both are held, or the hold is over", lambda: waits.count("working_set") != 1)
        waits.release()
        assert late.result().status == 200
        metrics = get(f"{waits.router.url}/metrics").body.decode()
        return metrics if waits.count("working_set") == 1 else None

    metrics = wait_until("a request leaves during a hold", metrics_during_a_hold)
    assert 'cairn_router_queue_exits_total{reason="hold_ended",pool="m"} 1\n' in metrics


def test_gateways_timeout_shortens_no_wait_for_an_engine(today: Testbed) -> None:
    is_paused = False
    engine = MockEngine(routes={"/is_paused": lambda _: Reply(200, {"is_paused": is_paused})})
    router = today.router([engine], queue={"max_silent_wait_ms": 100, "wait_for_engine_ms": 600_000, "wait_for_pause_ms": 0})
    is_paused = True
    wait_until("the router notices", lambda: not router.reaches([engine]))
    result = in_thread(lambda: router.complete(completion("a") | {"stream": True}, {GATEWAY_TIMEOUT: "200"}))
    time.sleep(1)
    is_paused = False
    assert (result.result().status, b"hello" in result.result().body) == (200, True)


def test_setting_turns_the_keep_alive_off(today: Testbed) -> None:
    [result] = hold(today, {PATH: respond}, [call("invalid")], keep_alive_without_stream=False).release()
    assert (result.result().status, result.result().json()) == (400, ERROR)


def test_wait_for_a_busy_engine_keeps_status_and_headers(today: Testbed) -> None:
    waits = queue_up(today, {PATH: respond}, [call("invalid"), call("a")], tokens=100)
    wait_until("both wait", lambda: waits.count("engines_busy") == 2)
    time.sleep(1.3)
    invalid, valid = (result.result() for result in waits.release())
    assert (invalid.status, valid.headers["content-length"]) == (400, str(len(json.dumps(ANSWER))))
