"""Routers with pickers, and an Envoy before them."""

import json
import re
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any
from urllib.parse import urlsplit

import client
from gateway import Envoy
from testbed import Engine, Router, Testbed
from testkit import HANG_SECONDS, wait_until

PICKER = {"listen": "127.0.0.1:0", "shutdown_delay_ms": 0}


class Site(Testbed):
    """A testbed that also starts Envoy."""

    def envoy(self, routers: Sequence[Router], engines: Sequence[Engine], tls: bool = True) -> Envoy:
        envoy = Envoy(self.folder, [router.role.ready["picker"] for router in routers], [engine.url for engine in engines], tls)
        processes: ExitStack = self._processes
        processes.callback(envoy.stop)
        return envoy


def metric(router: Router, name: str) -> float:
    """The sum of the router's series that begin like this."""
    page = client.get(f"{router.url}/metrics").body.decode()
    return sum(map(float, re.findall(rf"^cairn_router_{re.escape(name)}(?:[{{,\"][^ ]*)? (\S+)$", page, re.M)))


def await_metric(router: Router, name: str, value: float) -> None:
    wait_until(f"{name} is {value}", lambda: metric(router, name) == value, pause=0.02)


def await_idle(router: Router) -> None:
    """No request has left anything behind."""
    for name in ("in_flight", "reservations", "queue_requests"):
        await_metric(router, name, 0)


def begin(url: str, body: Any, headers: str = "", length: int | None = None) -> socket.socket:
    """Sends a completion request, or its start, and reads nothing."""
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    parts = urlsplit(url)
    connection = socket.create_connection((parts.hostname, parts.port), HANG_SECONDS)
    head = f"POST /v1/completions HTTP/1.1\r\nhost: pool\r\n{headers}content-length: {length or len(data)}\r\n\r\n"
    connection.sendall(head.encode() + data)
    return connection
