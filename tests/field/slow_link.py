"""A network path on which a client's bytes take long."""

import contextlib
import queue
import socket
import threading
import time


class SlowLink:
    """Relays connections to `target` (HOST:PORT). Bytes arrive there `delay_s` later; replies aren't delayed."""

    def __init__(self, target: str) -> None:
        self.delay_s = 0.0
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        host, port = target.split(":")
        threading.Thread(target=self._accept, args=(host, int(port)), daemon=True).start()

    def _accept(self, host: str, port: int) -> None:
        with self._listener, contextlib.suppress(OSError):
            while True:
                client, server = self._listener.accept()[0], socket.create_connection((host, port))
                for arguments in (client, server, True), (server, client, False):
                    threading.Thread(target=self._relay, args=arguments, daemon=True).start()

    def _relay(self, source: socket.socket, sink: socket.socket, is_slow: bool) -> None:
        parts: queue.SimpleQueue[tuple[float, bytes] | None] = queue.SimpleQueue()

        def deliver() -> None:
            with contextlib.suppress(OSError):
                for due, data in iter(parts.get, None):
                    time.sleep(max(0, due - time.monotonic()))
                    sink.sendall(data)
                sink.shutdown(socket.SHUT_WR)

        threading.Thread(target=deliver, daemon=True).start()
        with contextlib.suppress(OSError):
            while data := source.recv(65_536):
                parts.put((time.monotonic() + self.delay_s * is_slow, data))
        parts.put(None)
