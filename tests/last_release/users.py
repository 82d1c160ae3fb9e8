"""Plays the users of senders against one URL for a fixed time, and counts what they get."""

import json
import random
import socket
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException

import client
from senders import Call, Sender, calls_of

# A user pauses at least this long after an error.
ERROR_PAUSE_S = 1


@dataclass
class Results:
    """What one sender got. Requests that are open at the end don't count."""

    # The latency of each whole response with the right status.
    served_s: list[float] = field(default_factory=list)
    # The status of each other request, or how it broke.
    errors: list[str] = field(default_factory=list)


def error_in(sender: Sender, status: int, body: bytes) -> str | None:
    if status != sender.right_status():
        return f"status {status}"
    if status != 200:
        return None
    if b'"error"' in body:
        return "an error after status 200"
    if sender.is_streamed:
        return None if body.rstrip().endswith(b"[DONE]") else "a cut stream"
    try:
        json.loads(body)
    except ValueError:
        return "a cut body"
    return None


class Users:
    def __init__(self, url: str, senders: Sequence[Sender], details: str) -> None:
        self._url = url
        self._details = details
        self._results = {sender: Results() for sender in senders}
        self._is_over = threading.Event()
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()

    def play(self, seconds: float) -> dict[Sender, Results]:
        everybody = [(sender, user) for sender in self._results for user in range(sender.users)]
        with ThreadPoolExecutor(len(everybody)) as pool:
            playing = [pool.submit(self._play_user, sender, user) for sender, user in everybody]
            time.sleep(seconds)
            self._leave()
        for each in playing:
            each.result()
        return self._results

    def _leave(self) -> None:
        with self._lock:
            self._is_over.set()
            for each in self._open:
                with suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)

    def _play_user(self, sender: Sender, user: int) -> None:
        draw = random.Random(f"{self._details} times {sender.kind} {user}")
        results = self._results[sender]
        self._is_over.wait(draw.uniform(*sender.begin_s))

        for call in calls_of(sender, user, self._details):
            sent = time.monotonic()
            error = self._send(sender, call)
            if self._is_over.is_set():
                return
            pause_s = sender.pause_s * draw.uniform(0.7, 1.3)
            if error:
                results.errors.append(error)
                pause_s = max(pause_s, ERROR_PAUSE_S)
            else:
                results.served_s.append(time.monotonic() - sent)
            self._is_over.wait(pause_s)

    def _send(self, sender: Sender, call: Call) -> str | None:
        """The error, if there is one."""
        try:
            with closing(client.connect(self._url)) as connection:
                connection.connect()
                return self._exchange(connection, sender, call)
        except (OSError, HTTPException):
            return "a broken connection"

    def _exchange(self, connection: HTTPConnection, sender: Sender, call: Call) -> str | None:
        own = connection.sock
        with self._lock:
            if self._is_over.is_set():
                return "too late"
            self._open.add(own)
        try:
            connection.request("POST", call.path, call.body, call.headers)
            response = connection.getresponse()
            return error_in(sender, response.status, response.read())
        finally:
            with self._lock:
                self._open.remove(own)
