"""As much of the Kubernetes API as an agent needs to find Pods."""

import http.server
import json
import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import parse_qs, urlsplit

SET = "leaderworkerset.sigs.k8s.io"


class Kubernetes(http.server.ThreadingHTTPServer):
    """Lists and watches Pods by their labels and node."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.pods: list[dict[str, Any]] = []
        self.watches: list[queue.SimpleQueue[None]] = []

    def announce(self) -> None:
        for watch in self.watches:
            watch.put(None)


class Handler(http.server.BaseHTTPRequestHandler):
    server: Kubernetes

    def do_GET(self) -> None:
        query = {key: value for key, [value] in parse_qs(urlsplit(self.path).query).items()}
        labels = dict(each.split("=") for each in query["labelSelector"].split(","))
        node = query.get("fieldSelector", "").removeprefix("spec.nodeName=")
        pods = [each for each in self.server.pods if labels.items() <= each["metadata"]["labels"].items()]
        pods = [each for each in pods if node in ("", each["spec"]["nodeName"])]
        self.send_response(200)
        self.end_headers()
        if "watch" not in query:
            self.wfile.write(json.dumps({"metadata": {"resourceVersion": "1"}, "items": pods}).encode())
            return
        self.server.watches.append(changes := queue.SimpleQueue[None]())
        while True:
            self.wfile.write("".join(json.dumps({"type": "MODIFIED", "object": each}) + "\n" for each in pods).encode())
            changes.get()

    def log_message(self, format: str, *args: object) -> None:
        """Nothing is printed."""


@contextmanager
def serving() -> Iterator[Kubernetes]:
    with Kubernetes() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
