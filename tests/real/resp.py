"""A client for stores that speak the Redis protocol."""

from __future__ import annotations

import socket


class Store:
    """The few commands of the Redis protocol that are needed."""

    def __init__(self, host: str, port: int) -> None:
        self.socket = socket.create_connection((host, port), timeout=30)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")
        self.call(b"CLIENT", b"SETNAME", b"test")  # otherwise the tier takes it for the native client of LMCache

    def call(self, *arguments: bytes) -> bytes | int | None:
        parts = [b"*%d\r\n" % len(arguments)]
        for argument in arguments:
            parts += [b"$%d\r\n" % len(argument), argument, b"\r\n"]
        self.socket.sendall(b"".join(parts))
        line = self.replies.readline()
        kind, rest = line[:1], line[1:-2]
        if kind == b"$":
            length = int(rest)
            return None if length < 0 else self.replies.read(length + 2)[:-2]
        if kind == b":":
            return int(rest)
        if kind == b"+":
            return rest
        raise RuntimeError(f"the store replied {line!r} to {arguments[0]!r}")
