"""An engine of which only the HTTP exchange matters: it records requests and answers as a scenario says."""

from __future__ import annotations

import http.server
import json
import select
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from email.message import Message
from ssl import SSLContext
from typing import Any
from urllib.parse import urlsplit

from client import Headers


@dataclass(frozen=True)
class Request:
    path: str
    headers: Message[str, str]
    body: bytes
    # Waits up to this number of seconds for the client to close its connection.
    has_client_left: Callable[[float], bool] = field(compare=False, repr=False)

    def json(self) -> Any:
        """The body as engines read it: a byte order mark is ignored."""
        return json.loads(self.body.decode("utf-8-sig") or "null")


@dataclass(frozen=True)
class Reply:
    """A response. An iterator of texts is sent in chunks, and any other body that isn't text as JSON."""

    status: int = 200
    body: object = ""
    headers: Headers = field(default_factory=dict)


Route = Callable[[Request], Reply]
# The connection is closed without a response.
CUT = Reply(0)
# An unhandled exception. uvicorn logs it after the response, and then closes the connection without reading another request.
# Without a body, the response arrives in one piece, so the connection seems reusable.
EXCEPTION = Reply(500)


def events(*data: object) -> Reply:
    """A streamed response."""
    lines = [f"data: {json.dumps(each)}\n\n" for each in data]
    return Reply(200, "".join(lines) + "data: [DONE]\n\n", {"content-type": "text/event-stream"})


def answer_after(seconds: float) -> Route:
    """Completions that take a while."""

    def complete(_: Request) -> Reply:
        time.sleep(seconds)
        return Reply(200, {"choices": [{"text": "x"}]})

    return complete


def vllm_metrics(running: int = 0, waiting: int = 0, usage: float = 0.0, blocks: int = 8_192) -> Route:
    """vLLM's metrics page of an engine with this load."""
    labels = '{engine="0",model_name="m"}'
    lines = (
        "process_start_time_seconds 1.7e9",
        f"vllm:num_requests_running{labels} {running}",
        f"vllm:num_requests_waiting{labels} {waiting}",
        f"vllm:kv_cache_usage_perc{labels} {usage}",
        f'vllm:cache_config_info{{block_size="16",engine="0",num_gpu_blocks="{blocks}"}} 1.0',
    )
    reply = Reply(200, "\n".join(lines) + "\n", {"content-type": "text/plain"})
    return lambda _: reply


class MockEngine:
    """Serves `models` like vLLM or SGLang, and everything in `routes` as given there."""

    def __init__(self, *models: str, owner: str = "vllm", routes: dict[str, Route] | None = None, tls: SSLContext | None = None) -> None:
        self.models: dict[str, str | None] = dict.fromkeys(models or ("m",))
        self.owner = owner
        self.routes: dict[str, Route] = {
            "/health": lambda _: Reply(),
            "/ping": lambda _: Reply(),
            "/v1/models": lambda _: Reply(200, self.model_list()),
            "/v1/completions": self.complete,
            **(routes or {}),
        }
        self.seen: list[Request] = []
        # Requests to these paths hang, and their bodies stay unread.
        self.unread_paths: set[str] = set()
        self.lost_requests = 0
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.engine = self
        self.options: Route = lambda _: Reply(405)
        if tls:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_address[1]}"
        threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 60}, daemon=True).start()

    def add_adapter(self, name: str, base: str) -> None:
        self.models[name] = base

    def model_list(self) -> object:
        """The body of `/v1/models`."""
        entry = {"object": "model", "owned_by": self.owner, "max_model_len": 32_768}
        return {"data": [{"id": name, "parent": base, **entry} for name, base in self.models.items()]}

    def complete(self, request: Request) -> Reply:
        """A completion, or status 404 for a model that it doesn't serve."""
        body = request.json()
        if body.get("model", "m") not in self.models:
            return Reply(404, {"error": {"message": f"The model `{body['model']}` does not exist.", "code": 404}})
        usage = {"prompt_tokens": 0, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": 0}}
        choice = {"index": 0, "text": "hello", "finish_reason": "length"}
        if str(body.get("stream", False)).lower() in ("true", "1"):
            return events({"choices": [choice]})
        return Reply(200, {"model": body.get("model"), "choices": [choice], "usage": usage})

    def intercept(self, request: Request) -> Reply | None:
        """A response that takes the place of the route's."""
        return None

    def completions(self) -> list[Request]:
        """The completion requests so far."""
        return [request for request in self.seen if request.path == "/v1/completions"]


def sglang(**info: object) -> MockEngine:
    """An SGLang engine without metrics, which is its default. `info` is what `/server_info` says of it."""
    described = {
        "model_path": "/models/m",
        "page_size": 16,
        "max_total_num_tokens": 65_536,
        "internal_states": [{}],
        **info,
    }
    routes: dict[str, Route] = {"/server_info": lambda _: Reply(200, described), "/ready": lambda _: Reply()}
    return MockEngine("m", owner="sglang", routes=routes)


class _Server(http.server.ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128
    engine: MockEngine

    def handle_error(self, request: object, client_address: object) -> None:
        """Clients may disconnect at any time."""


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def _body(self) -> bytes:
        if self.headers.get("transfer-encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("content-length") or 0))
        body = b""
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            body += chunk
        return body

    def _has_client_left(self, seconds: float) -> bool:
        """A client that waits for a response sends nothing, apart from the end of its connection."""
        poll = select.poll()
        poll.register(self.connection, select.POLLIN)
        return bool(poll.poll(1e3 * seconds))

    def _respond(self) -> None:
        if self.path in self.server.engine.unread_paths:
            threading.Event().wait()
        request = Request(urlsplit(self.path).path, self.headers, self._body(), self._has_client_left)
        engine = self.server.engine
        route = engine.routes.get(request.path)
        if self.command == "OPTIONS":
            return self._send(engine.options(request))
        if own := engine.intercept(request):
            return self._send(own)
        if request.body.endswith((b'"prompt":"1","max_tokens":1}', b'"content":"1"}],"max_tokens":1}')):
            route = answer_after(0)  # A router's probe: a slow route is busy, and hasn't stalled.
        else:
            engine.seen.append(request)
        return self._send(route(request) if route else Reply(404, {"detail": "Not Found"}))

    def _send(self, reply: Reply) -> None:
        if reply.status == CUT.status:
            self.close_connection = True
            return
        if isinstance(reply.body, Iterator):
            self._send_head(reply.status, {**reply.headers, "transfer-encoding": "chunked"})
            for part in map(str.encode, reply.body):
                self.wfile.write(b"%x\r\n%s\r\n" % (len(part), part))
            self.wfile.write(b"0\r\n\r\n")
            return
        text = reply.body if isinstance(reply.body, str) else json.dumps(reply.body)
        body = text.encode()
        head = {"content-type": "application/json", "content-length": str(len(body)), **reply.headers}
        if head["content-type"] == "text/event-stream":
            del head["content-length"]
            head["transfer-encoding"] = "chunked"
            body = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
        self._send_head(reply.status, head)
        if self.command != "HEAD":
            self.wfile.write(body)
        if reply is EXCEPTION:
            if self.rfile.read(1):
                self.server.engine.lost_requests += 1
            self.close_connection = True

    def _send_head(self, status: int, headers: Headers) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    do_HEAD = do_GET = do_POST = do_PUT = do_DELETE = do_OPTIONS = _respond

    def log_message(self, format: str, *args: object) -> None:
        """Nothing is printed."""
