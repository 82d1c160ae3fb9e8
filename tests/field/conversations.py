"""Users who hold one conversation after the other, as agents do, and what became of each turn."""

import http.client
import json
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

from testkit import HANG_SECONDS

# Sends the body of a completion, and returns the response.
Send = Callable[[dict[str, Any]], http.client.HTTPResponse]


@dataclass
class Turn:
    sent: float
    is_later: bool
    # Less than half of the previous prompt was cached.
    has_missed: bool = False
    failure: str = ""


class Conversations:
    """Conversations have `turns` turns. Their prompts begin with `tokens` tokens, and grow by a twenty-fifth of that."""

    def __init__(self, send: Send, model: str, users: int, tokens: int, turns: int, pause_s: float) -> None:
        self.send, self.model, self.tokens, self.turns, self.pause_s = send, model, tokens, turns, pause_s
        self.done: list[Turn] = []
        self._stop = threading.Event()
        self._users = [threading.Thread(target=self._user, args=(random.Random(n),), daemon=True) for n in range(users)]

    def __enter__(self) -> Self:
        for user in self._users:
            user.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for user in self._users:
            user.join(HANG_SECONDS)

    def since(self, start: float) -> tuple[int, int, list[str]]:
        """The later turns that were sent since a time, those that missed their cache, and the failures of all turns."""
        turns = [turn for turn in self.done if turn.sent >= start]
        failures = [turn.failure for turn in turns if turn.failure]
        return sum(turn.is_later for turn in turns), sum(turn.has_missed for turn in turns), failures

    def _user(self, rng: random.Random) -> None:
        # The first conversations have different lengths, so that they don't all end together.
        turns = rng.randint(self.turns // 4, self.turns)
        self._stop.wait(rng.random() * 10 * self.pause_s)
        while True:
            prompt: list[int] = []
            for _ in range(turns):
                previous = len(prompt)
                prompt += rng.choices(range(10, 3_900), k=self.tokens // 25 if prompt else self.tokens)
                self.done.append(self._turn(prompt, previous))
                if self._stop.wait(rng.expovariate(1 / self.pause_s)):
                    return
            turns = self.turns

    def _turn(self, prompt: list[int], previous: int) -> Turn:
        turn = Turn(time.monotonic(), previous > 0)
        body = {"model": self.model, "prompt": prompt, "max_tokens": 16, "stream": True, "stream_options": {"include_usage": True}}
        try:
            with self.send(body) as response:
                text = response.read().decode()
            events = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: {")]
            details = events[-1]["usage"]["prompt_tokens_details"] or {}
            turn.has_missed = details.get("cached_tokens", 0) < previous // 2
        except (OSError, http.client.HTTPException) as error:
            turn.failure = repr(error)
        except (LookupError, TypeError):
            turn.failure = f"status {response.status}: {text[-300:]}"
        return turn
