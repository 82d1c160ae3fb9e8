"""A router that isn't Cairn, as far as only its HTTP exchange matters, and steady clients."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from ssl import SSLContext
from typing import Any

import client
from mock_engine import MockEngine, Reply, Request, Route
from testbed import Router


class OtherRouter(MockEngine):
    """Gives every request to `respond`."""

    def __init__(self, respond: Route | None = None, tls: SSLContext | None = None) -> None:
        super().__init__(tls=tls)
        self.respond = respond or self.complete

    def intercept(self, request: Request) -> Reply:
        self.seen.append(request)
        return self.respond(request)


def pool_of(router: Router) -> Any:
    [pool] = router.status()["pools"]
    return pool


def checks(router: Router) -> set[str]:
    return {finding["check"] for finding in router.status()["findings"]}


@contextlib.contextmanager
def steady_clients(urls: Sequence[str], body: Callable[[], object] | None = None, pause: float = 0.04) -> Iterator[list[int]]:
    """One client for each URL. Yields the list of their statuses, with 0 for a request without a response."""
    done = threading.Event()
    statuses: list[int] = []

    def repeat(url: str) -> None:
        while not done.is_set():
            try:
                sent = body() if body else {"model": "m", "prompt": [len(statuses) + 5], "stream": True}
                statuses.append(client.post(f"{url}/v1/completions", sent).status)
            except OSError:
                statuses.append(0)
            time.sleep(pause)

    threads = [threading.Thread(target=repeat, args=(url,), daemon=True) for url in urls]
    for thread in threads:
        thread.start()
    try:
        yield statuses
    finally:
        done.set()
        for thread in threads:
            thread.join()
