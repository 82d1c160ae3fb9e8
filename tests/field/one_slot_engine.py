"""A mock engine that serves one request at a time, so that a scenario decides when it has room and sees the order of requests."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

from faulty_engine import Event, stream
from mock_engine import MockEngine, Reply, Request, vllm_metrics
from testkit import HANG_SECONDS

STEP_SECONDS = 0.02
# The name of a request that gets tokens until `release` is called.
HOLDER = "holder"


class OneSlotEngine(MockEngine):
    """Serves completions in the order of their arrival. The member `user` of a request is its name."""

    def __init__(self) -> None:
        super().__init__(routes={"/metrics": self._metrics})
        self.arrived: list[str] = []
        # What clients do after the last token of these requests. Their responses have no end.
        self.leaves: dict[str, Callable[[], None]] = {}
        self._served = 0
        self._changed = threading.Condition()
        self._released = threading.Event()

    def release(self) -> None:
        self._released.set()

    def reset(self) -> None:
        """Waits for all responses, and then forgets the requests and the release."""
        with self._changed:
            assert self._changed.wait_for(lambda: self._served == len(self.arrived), HANG_SECONDS)
            self.arrived.clear()
            self._served = 0
        self._released.clear()

    def complete(self, request: Request) -> Reply:
        body = request.json()
        with self._changed:
            place = len(self.arrived)
            self.arrived.append(body["user"])
            self._changed.wait_for(lambda: self._served == place)
        events = self._generate(body["user"], len(body["prompt"]), body["max_tokens"])
        if body["stream"]:
            return stream(events)
        *_, last, _done = events
        return Reply(200, last)

    def _generate(self, name: str, prompt_tokens: int, max_tokens: int) -> Iterator[Event | str]:
        tokens = 1
        try:
            while not self._released.is_set() if name == HOLDER else tokens < max_tokens:
                time.sleep(STEP_SECONDS)
                tokens += 1
                yield {"choices": [{"index": 0, "text": "a", "finish_reason": None}]}
        finally:
            with self._changed:
                self._served += 1
                self._changed.notify_all()
        if name in self.leaves:
            self.leaves[name]()
            time.sleep(HANG_SECONDS)
        usage = {"prompt_tokens": prompt_tokens, "completion_tokens": tokens}
        yield {"choices": [{"index": 0, "text": "a", "finish_reason": "length"}], "usage": usage}
        yield "[DONE]"

    def _metrics(self, request: Request) -> Reply:
        present = len(self.arrived) - self._served
        return vllm_metrics(running=min(present, 1), waiting=max(present - 1, 0), blocks=1_000_000)(request)
