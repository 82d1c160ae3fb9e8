"""Prompts as token ids, and what a router predicts of them."""

import random
import time

from testbed import Router
from testkit import wait_until

BLOCK = 16
QUIET_SECONDS = 0.15


def tokens(seed: int, count: int) -> list[int]:
    """Token ids that differ for each seed."""
    return random.Random(seed).choices(range(10, 3_900), k=count)


def predicted_and_cached(router: Router, prompt: list[int]) -> tuple[int, int]:
    """Sends a prompt. Returns the cached tokens that the router predicted, and those that the engine reported."""
    response = router.complete({"model": "m", "prompt": prompt, "max_tokens": 1}, {"x-cairn-debug": "1"})
    details = response.json()["usage"]["prompt_tokens_details"] or {}
    return int(response.headers["x-cairn-overlap"]), details.get("cached_tokens", 0)


def predicted_and_cached_in_turn(router: Router, prompts: list[list[int]]) -> list[tuple[int, int]]:
    """The same for prompts with new blocks, each sent after the router has heard of the blocks of the one before."""
    results = []
    for prompt in prompts:
        before = applied(router)
        results.append(predicted_and_cached(router, prompt))
        settle(router, before)
    return results


def applied(router: Router) -> int:
    """The last entry of the index's log that the router has applied."""
    return int(router.status()["view"]["applied_index"])


def known(router: Router, prompt: list[int]) -> int:
    """Leading tokens of a prompt that the router knows to be cached, without sending it."""
    return max(
        int(candidate["gpu_tokens"]) for candidate in router.explain({"model": "m", "prompt": prompt})["candidates"]
    )


def settle(router: Router, before: int) -> None:
    """Waits until the log has new entries after `before`, and no more of them arrive."""
    wait_until("the new blocks are in the index", lambda: applied(router) > before)
    last, since = applied(router), time.monotonic()
    while time.monotonic() < since + QUIET_SECONDS:
        time.sleep(QUIET_SECONDS / 5)
        if (now := applied(router)) != last:
            last, since = now, time.monotonic()
