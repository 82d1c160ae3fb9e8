"""Requests that the working set holds. A new router holds conversations for 3 s if first turns fill half of the cache."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from client import get
from mock_engine import MockEngine, Reply, Request, Route, vllm_metrics
from testbed import Router, Testbed
from testkit import HANG_SECONDS, wait_until

Call = Callable[[Router], Any]
TOKENIZER = str(Path(__file__).parents[2] / "crates/tokens/assets")
KEPT_ALIVE = {"max_silent_wait_ms": 100, "keep_alive_without_stream": True, "keep_alive_after_ms": 100}
WORDS = ("stone", "river", "path", "north", "valley", "ridge", "camp", "forest")


class FullEngine(MockEngine):
    """Responds to the requests of the user `fills` only after `released` is set."""

    def __init__(self, routes: dict[str, Route]) -> None:
        super().__init__(routes={"/metrics": vllm_metrics(blocks=2_048), **routes})
        self.released = threading.Event()
        self.fillers = 0

    def intercept(self, request: Request) -> Reply | None:
        if b'"fills"' not in request.body:
            return None
        self.fillers += 1
        self.released.wait(HANG_SECONDS)
        return self.complete(request)


@dataclass
class Waits:
    """Calls that wait in a router until the engine is released."""

    router: Router
    engine: FullEngine
    results: list[Future[Any]]

    def count(self, reason: str) -> int:
        rows = get(f"{self.router.url}/cairn/queue").json()["waiting"]
        return sum(row["requests"] for row in rows if row["reason"] == reason)

    def release(self) -> list[Future[Any]]:
        self.engine.released.set()
        return self.results


def first_turn(name: str) -> str:
    """The text of a new conversation. It has over an eighth of the mean tokens of the fillers, because shorter prompts aren't held."""
    return " ".join([name, *random.choices(WORDS, k=1_400)])


def queue_up(bed: Testbed, routes: dict[str, Route], calls: Sequence[Call], tokens: int, **queue: object) -> Waits:
    """Fills the only slot of an engine with a prompt of this many `tokens`, and then makes the calls at once."""
    engine = FullEngine(routes)
    settings = {"tokenizer": TOKENIZER, "tokenize_budget_ms": 5_000, "access_log": True, "queue": KEPT_ALIVE | queue}
    router = bed.cluster([engine], [{"events": "off", "max_num_seqs": 1}], **settings)
    wait_until("the router has a tokenizer", lambda: router.status()["pools"][0]["tokenizer_loaded"])
    in_thread(lambda: router.complete({"model": "m", "user": "fills", "prompt": [7] * tokens}))
    wait_until("the slot is taken", lambda: engine.fillers == 1)
    in_thread(lambda: router.complete({"model": "m", "user": "fills", "prompt": [8]}))
    wait_until("the engine is full", lambda: engine.fillers == 2)
    return Waits(router, engine, [in_thread(partial(call, router)) for call in calls])


def hold(bed: Testbed, routes: dict[str, Route], calls: Sequence[Call], **queue: object) -> Waits:
    """Returns when the working set has held all calls for longer than their silent wait."""

    def attempt() -> Waits | None:
        """None if the machine took longer than the hold."""
        waits = queue_up(bed, routes, calls, 20_000, **queue)
        wait_until("the hold begins", lambda: waits.count("working_set"))
        wait_until("all are held, or the hold is over", lambda: waits.count("working_set") in (0, len(calls)))
        # A router looks once a second whether it holds a request that has waited for another reason.
        time.sleep(1.3)
        if waits.count("working_set") == len(calls):
            return waits
        waits.release()
        return None

    return wait_until("a hold", attempt)


def in_thread(call: Callable[[], Any]) -> Future[Any]:
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
