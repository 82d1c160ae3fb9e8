"""Load balancers cut a silent stream, so it gets comments from its arrival to its first output."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing

from client import connect
from mock_engine import MockEngine, Reply, Request, events
from testbed import Testbed
from testkit import HANG_SECONDS

TEXT = {"choices": [{"index": 0, "text": "hello", "finish_reason": "length"}]}
ERROR = {"error": {"message": "too long", "type": "BadRequestError", "code": 400}}
CREATED = 'event: response.created\ndata: {"type":"response.created"}\n\n'
COMPLETED = 'event: response.completed\ndata: {"type":"response.completed"}\n\n'


def test_long_prefill_is_not_silent(today: Testbed) -> None:
    computed = threading.Event()

    def complete(request: Request) -> Reply:
        prompt = request.json()["prompt"]
        if prompt != "invalid at once":
            computed.wait(HANG_SECONDS)
        return events(TEXT) if prompt == "valid" else Reply(400, ERROR)

    def announce() -> Iterator[str]:
        yield CREATED
        computed.wait(HANG_SECONDS)
        yield COMPLETED

    routes = {"/v1/completions": complete, "/v1/responses": lambda _: Reply(200, announce(), {"content-type": "text/event-stream"})}
    router = today.router([MockEngine("m", routes=routes)], queue={"enabled": False})
    assert router.complete({"model": "m", "prompt": "invalid at once", "stream": True}).status == 400
    sent = [("/v1/completions", {"prompt": "valid"}), ("/v1/completions", {"prompt": "invalid"}), ("/v1/responses", {"input": "a"})]
    with closing(connect(router.url)) as valid, closing(connect(router.url)) as invalid, closing(connect(router.url)) as announced:
        connections = (valid, invalid, announced)
        for connection, (path, body) in zip(connections, sent, strict=True):
            connection.request("POST", path, json.dumps({"model": "m", "stream": True, **body}))
        responses = [connection.getresponse() for connection in connections]
        for response in responses:
            assert response.status == 200 and response.headers["x-request-id"]
        starts = [read_to_comment(response) for response in responses]
        computed.set()
        texts = [(start + response.read()).decode().replace(": waiting\n\n", "") for start, response in zip(starts, responses, strict=True)]
    assert texts[0] == events(TEXT).body
    assert json.loads(texts[1].removeprefix("data: "))["error"]["message"] == "too long"
    assert texts[2] == CREATED + COMPLETED


def read_to_comment(lines: Iterator[bytes]) -> bytes:
    read = b""
    while not read.endswith(b": waiting\n"):
        read += next(lines)
    return read
