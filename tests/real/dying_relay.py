"""A TCP relay in front of an engine. It plays the engine's death in the middle of a stream, in the ways that vLLM dies."""

from __future__ import annotations

import contextlib
import json
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import BinaryIO

# killed: the connection breaks. torn: the same, inside an event. error: SIGTERM, or a dead engine core.
# abort: the engine shuts down. silent: it closes its port, and leaves its streams open.
WAYS = ("killed", "torn", "error", "abort", "silent")
ERROR = {"error": {"message": "EngineCore encountered an issue.", "type": "InternalServerError", "param": None, "code": 500}}


@dataclass
class Death:
    """The stream of the request with `mark` in its body ends after this many events."""

    mark: bytes
    after_events: int
    # One of WAYS, or a function that really kills the engine with this port.
    way: str | Callable[[int], None]
    has_happened: bool = False


def chunk(text: bytes) -> bytes:
    return b"%x\r\n%s\r\n" % (len(text), text)


def event(data: object) -> bytes:
    return chunk(b"data: %s\n\n" % (data if isinstance(data, bytes) else json.dumps(data).encode()))


class DyingRelay:
    """`deaths` is shared by the relays of a pool. Each happens once, at the relay that first sees its request."""

    def __init__(self, engine_port: int, deaths: list[Death]) -> None:
        self.engine_port, self.deaths = engine_port, deaths
        self.is_closed = False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def stop(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError, EOFError), client, socket.create_connection(("127.0.0.1", self.engine_port)) as engine:
            for each in (client, engine):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with client.makefile("rb") as requests, engine.makefile("rb") as responses:
                while self._exchange(client, requests, engine, responses):
                    pass

    def _exchange(self, client: socket.socket, requests: BinaryIO, engine: socket.socket, responses: BinaryIO) -> bool:
        """Relays a request and its response. Returns whether the connection stays open."""
        request, _ = read_message(requests)
        if self.is_closed:
            return False
        death = next((each for each in self.deaths if each.mark in request and not each.has_happened), None)
        engine.sendall(request)
        response, is_chunked = read_message(responses)
        client.sendall(response)
        count = 0
        # vLLM writes each event as one chunk.
        while is_chunked:
            data = responses.read(int(read_line(responses), 16) + 2)[:-2]
            if death and count == death.after_events:
                death.has_happened = True
                if isinstance(death.way, str):
                    return self._die(death.way, client, data)
                death.way(self.engine_port)
            client.sendall(chunk(data))
            count, is_chunked = count + 1, bool(data)
        return True

    def _die(self, way: str, client: socket.socket, next_event: bytes) -> bool:
        if way == "torn":
            client.sendall(chunk(next_event[: len(next_event) // 2]))
        elif way in ("error", "abort"):
            aborted = {"choices": [{"index": 0, "delta": {}, "finish_reason": "abort", "token_ids": []}]}
            self.is_closed = way == "abort"
            client.sendall(event(ERROR if way == "error" else aborted) + event(b"[DONE]") + chunk(b""))
            # Otherwise the router's next request on this connection would wait until the engine is back.
            client.shutdown(socket.SHUT_RDWR)
            time.sleep(2 if self.is_closed else 0)
            self.is_closed = False
        elif way == "silent":
            self.is_closed = True
            try:
                client.recv(1)  # Until the router gives up.
            finally:
                self.is_closed = False
        return False


def read_line(stream: BinaryIO) -> bytes:
    if not (line := stream.readline()):
        raise EOFError
    return line


def read_message(stream: BinaryIO) -> tuple[bytes, bool]:
    """The head of an HTTP message with its body, unless that is chunked. Also returns whether it is."""
    head, length = b"", 0
    while (line := read_line(stream)) != b"\r\n":
        head += line
        if line.lower().startswith(b"content-length:"):
            length = int(line.partition(b":")[2])
    return head + b"\r\n" + stream.read(length), b"transfer-encoding: chunked" in head.lower()
