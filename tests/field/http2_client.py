"""One HTTP/2 connection that sends exactly what a scenario says, as a gateway does for many users."""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import h2.config
import h2.connection
import h2.events
import h2.settings
import hpack
from testkit import HANG_SECONDS

Fields = Sequence[tuple[str, str]]
# The head of a GOAWAY frame without a message.
GOAWAY = bytes([0, 0, 8, 7, 0, 0, 0, 0, 0])


@dataclass
class Stream:
    """A request, and what has arrived of its response."""

    id: int
    # A slow reader doesn't let the server send more than the stream's first window.
    reads: bool = True
    unsent: memoryview = memoryview(b"")
    ends: bool = False
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytearray = field(default_factory=bytearray)
    is_over: bool = False
    # The error code with which the server has reset the stream.
    reset: int | None = None


class PlainEncoder(hpack.Encoder):
    """Python's Huffman coding of a large header takes minutes."""

    def encode(self, headers: Any, huffman: bool = False) -> bytes:
        return super().encode(headers, huffman=False)


class Http2Client:
    """Frames are exchanged only in `wait`. So all that a scenario does between two waits reaches the server together."""

    def __init__(self, url: str, window: int | None = None) -> None:
        address = urlsplit(url)
        self.authority = address.netloc
        self._socket = socket.create_connection((address.hostname, address.port))
        self._socket.setblocking(False)
        config = h2.config.H2Configuration(header_encoding="utf-8", validate_outbound_headers=False, normalize_outbound_headers=False)
        self._frames = h2.connection.H2Connection(config)
        self._frames.encoder = PlainEncoder()
        self._frames.initiate_connection()
        if window is not None:
            self._frames.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window})
        self._frames.increment_flow_control_window(1 << 30)
        self._streams: dict[int, Stream] = {}
        self._out = bytearray()
        self._has_settings = self.is_closed = False
        self.wait("the server's settings", lambda: self._has_settings)

    def open(self, method: str, path: str | bytes, headers: Fields = (), body: bytes | None = None, ends: bool = True) -> Stream:
        stream = Stream(self._frames.get_next_available_stream_id())
        self._streams[stream.id] = stream
        pseudo = [(":method", method), (":scheme", "http"), (":authority", self.authority), (":path", path)]
        self._frames.send_headers(stream.id, [*pseudo, *headers], end_stream=ends and body is None)
        if body is not None:
            self.send(stream, body, ends)
        return stream

    def send(self, stream: Stream, data: bytes, ends: bool = False) -> None:
        stream.unsent, stream.ends = memoryview(bytes(stream.unsent) + data if stream.unsent else data), ends
        self._write_body(stream)

    def send_filler(self, size: int) -> None:
        """Sends a frame of an unknown type, which the server ignores. It stands in for the requests of a gateway's other users."""
        self._out += self._frames.data_to_send() + size.to_bytes(3, "big") + bytes([0xFF, 0, 0, 0, 0, 0]) + bytes(size)

    def cancel(self, stream: Stream, code: int = 8) -> None:
        self._frames.reset_stream(stream.id, code)
        stream.is_over = True

    def finish(self, stream: Stream) -> Stream:
        self.wait("the response", lambda: stream.is_over)
        return stream

    def wait(self, what: str, is_done: Callable[[], object]) -> None:
        """Exchanges frames until the condition holds and all frames are written."""
        deadline = time.monotonic() + HANG_SECONDS
        while True:
            self._out += self._frames.data_to_send()
            if not self._out and is_done():
                return
            assert not self.is_closed, f"the server closed the connection during the wait for: {what}"
            assert time.monotonic() < deadline, f"waited in vain for: {what}"
            readable, writable, _ = select.select([self._socket], [self._socket] if self._out else [], [], 0.02)
            if writable:
                del self._out[: self._socket.send(self._out)]
            if readable:
                self._receive()

    def answer_pings(self) -> None:
        """The server closes a connection that leaves a ping unanswered for 20 s."""
        if select.select([self._socket], [], [], 0)[0]:
            self._receive()
        self.wait("the answers to be written", lambda: True)

    def close(self) -> None:
        self._socket.close()

    def _receive(self) -> None:
        data = self._socket.recv(1 << 20)
        # h2 accepts no frame after GOAWAY, but a ping follows it.
        goaway = data.find(GOAWAY)
        self.is_closed = not data or goaway >= 0
        for event in self._frames.receive_data(data if goaway < 0 else data[:goaway]):
            stream = self._streams.get(getattr(event, "stream_id", 0))
            self._has_settings |= isinstance(event, h2.events.RemoteSettingsChanged)
            self.is_closed |= isinstance(event, h2.events.ConnectionTerminated)
            if stream is None:
                continue
            if isinstance(event, h2.events.ResponseReceived):
                stream.headers = {str(name): str(value) for name, value in event.headers}
                stream.status = int(stream.headers[":status"])
            elif isinstance(event, h2.events.DataReceived):
                stream.body += event.data
                if stream.reads:
                    self._frames.acknowledge_received_data(event.flow_controlled_length, stream.id)
            elif isinstance(event, h2.events.StreamReset):
                stream.reset = event.error_code
            stream.is_over |= isinstance(event, h2.events.StreamEnded | h2.events.StreamReset)
        for stream in self._streams.values():
            if not self.is_closed:
                self._write_body(stream)

    def _write_body(self, stream: Stream) -> None:
        while (stream.unsent or stream.ends) and not stream.is_over:
            room = min(self._frames.local_flow_control_window(stream.id), self._frames.max_outbound_frame_size)
            if stream.unsent and room <= 0:
                return
            part, stream.unsent = stream.unsent[:room], stream.unsent[room:]
            is_last = stream.ends and not stream.unsent
            self._frames.send_data(stream.id, bytes(part), end_stream=is_last)
            stream.ends &= not is_last
