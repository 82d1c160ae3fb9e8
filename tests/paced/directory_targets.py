"""Measures the targets of a directory tier, with conversations that need three times the GPU caches."""

import uuid
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import client
from engine_commands import documented
from testkit import wait_until

TURN_TOKENS = 150
OUTPUT_TOKENS = 8
MANUAL_FOLDER = "/dev/shm/cairn-tier/POOL/v1"


def manual_flags(kind: str, page: str, tier: Path, model: str) -> list[list[str]]:
    """The flags of each command with a directory on a page of the manual, for the directory `tier`."""
    commands = [each for each in documented() if (each.kind, each.place) == (kind, page) and MANUAL_FOLDER in str(each.flags)]
    return [[flag.replace(MANUAL_FOLDER, str(tier / model / "v1")) for flag in command.flags] for command in commands]


@dataclass(frozen=True)
class Turn:
    prompt_tokens: int
    history_tokens: int
    predicted: int
    in_files: int
    cached: int


class Conversations:
    """`tokens(seed, count)` makes prompts. Every other conversation has a salt."""

    def __init__(self, router: str, model: str, tokens: Callable[[int, int], list[int]], users: int, first_tokens: int) -> None:
        self.router = router
        self.model = model
        self.tokens = tokens
        self.prompts = [tokens(user, first_tokens) for user in range(users)]
        self.turns: list[Turn] = []

    def body(self, user: int) -> dict[str, object]:
        salt = {"cache_salt": f"tenant-{user}"} if user % 2 else {}
        return {"model": self.model, "prompt": self.prompts[user], "max_tokens": OUTPUT_TOKENS, "ignore_eos": True, **salt}

    def round(self) -> list[Turn]:
        """Sends the next turn of each conversation."""
        return [self.send(user) for user in range(len(self.prompts))]

    def send(self, user: int) -> Turn:
        history = len(self.prompts[user])
        self.prompts[user] += self.tokens(1_000 + len(self.turns), TURN_TOKENS)
        request_id = uuid.uuid4().hex
        response = client.post(f"{self.router}/v1/completions", self.body(user), {"x-request-id": request_id})
        assert response.status == 200, response
        usage = response.json()["usage"]
        listed = f"{self.router}/cairn/decisions?request_id={request_id}"
        [decision] = wait_until("the decision is listed", lambda: client.get(listed).json()["decisions"])
        [row] = (each for each in decision["candidates"] if each["worker"] == decision["chosen"])
        predicted = row["gpu_tokens"] + row["cpu_tokens"] + row["shared_tokens"]
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        self.turns.append(Turn(usage["prompt_tokens"], history, predicted, row["shared_tokens"], cached))
        return self.turns[-1]

    def candidates(self, user: int) -> list[dict[str, int]]:
        return list(client.post(f"{self.router}/cairn/explain", self.body(user)).json().get("candidates", []))

    def wait_for_files(self) -> None:
        """Waits until the router knows the files of the last turn, which is on an engine's GPU or in the directory."""

        def is_known(row: dict[str, int]) -> bool:
            return row["shared_tokens"] > 0 and row["gpu_tokens"] + row["cpu_tokens"] + row["shared_tokens"] >= len(self.prompts[-1]) - 256

        wait_until("the router knows the last files", lambda: any(map(is_known, self.candidates(len(self.prompts) - 1))))

    def check_targets(self, kill_all: Callable[[], None]) -> None:
        """`kill_all` kills all engines, and returns when the router has one that is empty."""
        self.round()
        self.wait_for_files()
        later = self.round() + self.round()
        self.wait_for_files()
        kill_all()
        after = self.round()
        error = sum(abs(turn.predicted - turn.cached) for turn in self.turns) / sum(turn.prompt_tokens for turn in self.turns)
        kept = min(turn.cached / turn.history_tokens for turn in after)
        print(f"\nerror of predictions: {error:.2%} of the prompt tokens; least history cached after the kill: {kept:.1%}")
        assert sum(turn.in_files for turn in later) > sum(turn.cached for turn in later) / 4, later
        assert error <= 0.02, self.turns
        assert kept >= 0.9, after
