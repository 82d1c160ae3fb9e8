"""A router that isn't Cairn, as far as only its HTTP exchange matters, and steady clients."""

import contextlib
import threading
import time

import client
from mock_engine import MockEngine


class OtherRouter(MockEngine):
    """Gives every request to `respond`."""

    def __init__(self, respond=None):
        super().__init__()
        self.respond = respond or self.complete

    def intercept(self, request):
        self.seen.append(request)
        return self.respond(request)


def pool_of(router):
    [pool] = router.status()["pools"]
    return pool


def checks(router):
    return {finding["check"] for finding in router.status()["findings"]}


@contextlib.contextmanager
def steady_clients(urls, body=None, pause=0.04):
    """One client for each URL. Yields the list of their statuses, with 0 for a request without a response."""
    done, statuses = threading.Event(), []

    def repeat(url):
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
