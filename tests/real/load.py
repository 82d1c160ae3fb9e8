"""Prompts for real engines, and what routers predict of them."""

import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from events import Events
from processes import MODEL, Cluster, call_json, wait_until

WORKERS = 4
Result = dict[str, Any]


def tokens(seed: int, count: int) -> list[int]:
    rng = random.Random(seed)
    return [rng.randrange(300, 4_000) for _ in range(count)]


class Load:
    """Sends prompts to the routers in turn, several at a time, and collects predicted and reported cached tokens."""

    def __init__(self, cluster: Cluster, events: Events) -> None:
        self.cluster, self.events, self.lock, self.sent = cluster, events, threading.Lock(), 0

    def one(self, prompt: list[int], policy: str) -> Result:
        with self.lock:
            self.sent += 1
            number = self.sent
        url = self.cluster.router_urls[number % len(self.cluster.router_urls)]
        request_id = f"accuracy-{time.time_ns()}-{number}"
        body = {"model": MODEL, "prompt": prompt, "max_tokens": 4, "temperature": 0, "ignore_eos": True}
        response = call_json(url + "/v1/completions", body, headers={"x-request-id": request_id, "x-cairn-policy": policy})
        cached = (response["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0
        decision = call_json(f"{url}/cairn/decisions?limit=1&id={request_id}")["decisions"][0]
        chosen = next(c for c in decision["candidates"] if c["worker"] == decision["chosen"])
        return {"worker": chosen["worker"], "predicted": chosen["gpu_tokens"] + (chosen.get("cpu_tokens") or 0), "cached": cached}

    def audit(self, prompts: list[list[int]], policy: str) -> list[Result]:
        """Sends prompts one at a time, each after the views have applied all published events."""
        done = []
        for prompt in prompts:
            self.events.settle()
            done.append(self.one(prompt, policy))
        return done

    def run(self, prompts: list[list[int]], policy: str, workers: int = WORKERS) -> list[Result]:
        """Sends all prompts, and returns their results."""
        with ThreadPoolExecutor(workers) as pool:
            return list(pool.map(lambda prompt: self.one(prompt, policy), prompts))


def empty(cluster: Cluster) -> None:
    """Clears the main cache of every engine, and waits until the routers know it."""
    for engine in cluster.engines:
        call_json(engine.url + "/reset_prefix_cache", b"", method="POST")
        # Engines publish the event with their next step.
        call_json(engine.url + "/v1/completions", {"model": MODEL, "prompt": tokens(engine.port, 8), "max_tokens": 1})
    for url in cluster.router_urls:
        cached = lambda url=url: sum(worker["gpu_tokens"] for worker in call_json(url + "/cairn/fleet")["workers"])  # noqa: E731
        wait_until(f"{url} to know that all caches are empty", lambda cached=cached: cached() == 0)
