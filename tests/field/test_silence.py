"""Load balancers cut a silent stream, so it gets a keep-alive until its first output, in a form that strict readers accept."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing

from client import connect
from mock_engine import MockEngine, Reply, Request, events
from testbed import Testbed
from testkit import HANG_SECONDS

KEEP_ALIVE = " \n"
TEXT = {"choices": [{"index": 0, "text": "hello", "finish_reason": "length"}]}
ERROR = {"error": {"message": "too long", "type": "BadRequestError", "code": 400}}
CREATED = 'event: response.created\ndata: {"type":"response.created"}\n\n'
COMPLETED = 'event: response.completed\ndata: {"type":"response.completed"}\n\n'


def test_long_prefill_is_not_silent(today: Testbed) -> None:
    computed = threading.Event()

    def complete(request: Request) -> Reply:
        prompt = request.json()["prompt"]
        computed.wait(HANG_SECONDS)
        return events(TEXT) if prompt == "valid" else Reply(400, ERROR)

    def announce() -> Iterator[str]:
        yield CREATED
        computed.wait(HANG_SECONDS)
        yield COMPLETED

    routes = {"/v1/completions": complete, "/v1/responses": lambda _: Reply(200, announce(), {"content-type": "text/event-stream"})}
    router = today.router([MockEngine("m", routes=routes)], queue={"enabled": False, "keep_alive_after_ms": 100})
    sent = [("/v1/completions", {"prompt": "valid"}), ("/v1/completions", {"prompt": "invalid"}), ("/v1/responses", {"input": "a"})]
    with closing(connect(router.url)) as valid, closing(connect(router.url)) as invalid, closing(connect(router.url)) as announced:
        connections = (valid, invalid, announced)
        for connection, (path, body) in zip(connections, sent, strict=True):
            connection.request("POST", path, json.dumps({"model": "m", "stream": True, **body}))
        responses = [connection.getresponse() for connection in connections]
        for response in responses:
            assert response.status == 200 and response.headers["x-request-id"]
        starts = [read_to_keep_alive(response) + read_to_keep_alive(response) for response in responses]
        computed.set()
        texts = [(start + response.read()).decode() for start, response in zip(starts, responses, strict=True)]
    for read in (read_like_go_sdk, read_like_vllm_benchmark, read_like_sglang_benchmark):
        assert read(texts[0]) == [json.dumps(TEXT), "[DONE]"]
        assert [json.loads(data)["error"]["message"] for data in read(texts[1])] == ["too long"]
    assert texts[0].replace(KEEP_ALIVE, "") == events(TEXT).body
    assert texts[2].replace(KEEP_ALIVE, "") == CREATED + COMPLETED


def test_error_before_the_keep_alive_keeps_its_status(today: Testbed) -> None:
    router = today.router([MockEngine("m", routes={"/v1/completions": lambda _: Reply(400, ERROR)})])
    assert router.complete({"model": "m", "prompt": "invalid", "stream": True}).status == 400


def read_to_keep_alive(lines: Iterator[bytes]) -> bytes:
    read = b""
    while not read.endswith(KEEP_ALIVE.encode()):
        read += next(lines)
    return read


def read_like_go_sdk(text: str) -> list[str]:
    """Every empty line ends an event, also one without data."""
    found = [""]
    for line in text.splitlines():
        if not line:
            found.append("")
        elif line.startswith("data: "):
            found[-1] += line.removeprefix("data: ")
    return found[:-1]


def read_like_vllm_benchmark(text: str) -> list[str]:
    """An event that begins with a comment is skipped whole."""
    return [event.removeprefix("data: ") for event in map(str.strip, text.split("\n\n")) if event and not event.startswith(":")]


def read_like_sglang_benchmark(text: str) -> list[str]:
    """Every line with text is data."""
    return [line.removeprefix("data: ") for line in map(str.strip, text.splitlines()) if line]
