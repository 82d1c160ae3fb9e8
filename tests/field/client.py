"""An HTTP client that sends exactly what a scenario says."""

from __future__ import annotations

import http.client
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from testkit import HANG_SECONDS

Headers = Mapping[str, str]
# The operators' token of each router to which a testbed has given one, by address. Only operators' requests get it.
OPERATOR_TOKENS: dict[str, str] = {}
OPERATOR_PATHS = "/cairn/", "/metrics", "/v1/load_lora_adapter", "/v1/unload_lora_adapter", "/load_lora_adapter", "/unload_lora_adapter"


@dataclass(frozen=True)
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    def __str__(self) -> str:
        return f"status {self.status}: {self.body[:300].decode(errors='replace')}"


def connect(url: str, timeout: float = HANG_SECONDS) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(urlsplit(url).netloc, timeout=timeout)


def exchange(
    connection: http.client.HTTPConnection, method: str, path: str, body: object = None, headers: Headers | None = None
) -> Response:
    """One request on an open connection. Bytes are sent as they are, everything else as JSON."""
    data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
    sent = {"content-type": "application/json", **(headers or {})}
    token = OPERATOR_TOKENS.get(f"{connection.host}:{connection.port}")
    if token and (path.startswith(OPERATOR_PATHS) or "x-cairn-debug" in sent):
        sent["x-cairn-operator"] = token
    connection.request(method, path, data, sent)
    response = connection.getresponse()
    return Response(response.status, response.headers, response.read())


def send(
    method: str, url: str, body: object = None, headers: Headers | None = None, timeout: float = HANG_SECONDS
) -> Response:
    """One request on a connection of its own."""
    parts = urlsplit(url)
    path = f"{parts.path or '/'}?{parts.query}" if parts.query else parts.path or "/"
    connection = connect(url, timeout)
    try:
        return exchange(connection, method, path, body, headers)
    finally:
        connection.close()


def get(url: str, headers: Headers | None = None) -> Response:
    return send("GET", url, None, headers)


def post(url: str, body: object, headers: Headers | None = None, timeout: float = HANG_SECONDS) -> Response:
    return send("POST", url, body, headers, timeout)
