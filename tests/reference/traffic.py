"""The clients of the reference fleet, and their own record of each response."""

from __future__ import annotations

import http.client
import itertools
import json
import math
import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from client import connect
from http2_gateway import ROUTER_HEADER
from reference_fleet import HOSTS, ROUTER_HOSTS, Fleet
from testkit import wait_until

WORDS = "stone path river hill cloud morning signal lantern bridge valley harbour garden window letter engine market".split()
# Each client stops by itself after this time.
SECONDS_MAX = 3_600


@dataclass
class Workload:
    """Users that each hold one conversation after another. Faults change these fields while the users run."""

    team: str
    model: str
    priority_class: str
    users: int
    turns: int
    system_words: int
    first_words: int
    output_tokens: int
    pause_seconds: float
    system_prompt_has_time: bool = False
    alias: str = ""

    def labels(self) -> dict[str, str]:
        """How metrics and commands name these requests."""
        return {"pool": self.model, "tenant": self.team, "class": self.priority_class or "default"}


def workloads() -> dict[str, Workload]:
    return {
        "chat": Workload("support", "chat", "", 4, 6, 200, 100, 24, 1.5),
        "readers": Workload("support", "chat", "", 6, 4, 20, 400, 24, 30.0),
        "voice": Workload("support", "chat", "voice", 2, 1, 20, 10, 10, 4.0, alias="assistant"),
        "agents": Workload("research", "coder", "", 4, 4, 200, 600, 48, 1.0),
        # The job keeps more requests open than the engines have slots.
        "job": Workload("research", "chat", "batch", 40, 1, 20, 30, 200, 0.0),
    }


@dataclass
class Exchange:
    """What a client has seen of one request. Times are Unix times, and durations are seconds."""

    workload: Workload
    router: str
    id: str
    sent: float = field(default_factory=time.time)
    ended: float = 0.0
    ttft: float = 0.0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    failure: str = ""

    @property
    def tpot(self) -> float:
        return (self.ended - self.sent - self.ttft) / (self.output_tokens - 1)


class Traffic:
    """Also chooses for the gateway, by taking turns among `routers`."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.workloads = workloads()
        self.routers = [f"router-{host}" for host in ROUTER_HOSTS]
        self.exchanges: list[Exchange] = []
        self.began = self._warm = time.time()
        self.stops = threading.Event()
        self._numbers = itertools.count(1)

    def run_user(self, name: str, number: int) -> None:
        workload, draw = self.workloads[name], random.Random(f"{name}-{number}")
        system = words(random.Random(name), workload.system_words)
        self.stops.wait(draw.uniform(0, 3))
        while time.time() < self.began + SECONDS_MAX:
            history: list[dict[str, str]] = []
            for turn in range(workload.turns):
                if self.stops.is_set():
                    return
                history.append({"role": "user", "content": words(draw, 20 if turn else workload.first_words)})
                clock = f"The time is {time.time():.3f}. " if workload.system_prompt_has_time else ""
                length = round(workload.output_tokens * draw.uniform(0.6, 1.4))
                exchange, output = self.send(workload, [{"role": "system", "content": clock + system}, *history], length)
                history.append({"role": "assistant", "content": output})
                self.stops.wait(1.0 if exchange.failure else workload.pause_seconds * draw.uniform(0.5, 1.5))

    def send(self, workload: Workload, messages: list[dict[str, str]], output_tokens: int, trace: str = "") -> tuple[Exchange, str]:
        """Sends one chat. Returns its record and its output."""
        number, routers = next(self._numbers), list(self.routers)
        exchange = Exchange(workload, routers[number % len(routers)], f"request-{number}")
        headers = {"authorization": f"Bearer {self.fleet.keys[workload.team]}", "content-type": "application/json"}
        headers |= {"x-request-id": exchange.id, ROUTER_HEADER: exchange.router}
        body = {"model": workload.alias or workload.model, "messages": messages, "max_tokens": output_tokens, "ignore_eos": True}
        body |= {"stream": True, "stream_options": {"include_usage": True}}
        if workload.priority_class == "batch":
            body["service_tier"] = "flex"
        elif workload.priority_class:
            headers["x-cairn-class"] = workload.priority_class
        if trace:
            headers["traceparent"] = f"00-{trace}-{number:016x}-01"
        connection, output = connect(self.fleet.gateway.url), ""
        try:
            connection.connect()
            exchange.sent = time.time()
            connection.request("POST", "/v1/chat/completions", json.dumps(body), headers)
            output = read_stream(connection.getresponse(), exchange)
        except (OSError, http.client.HTTPException) as error:
            exchange.failure = repr(error)
        finally:
            connection.close()
        if exchange.router not in self.routers and ("connection failure" in exchange.failure or '"draining"' in exchange.failure):
            # The router was taken out a moment ago.
            return self.send(workload, messages, output_tokens, trace)
        exchange.ended = time.time()
        self.exchanges.append(exchange)
        return exchange, output

    def reread_from_directory(self) -> None:
        """A reader returns after the GPUs have lost the document. The engines must be idle.

        Later evictions depend on chance, because the job stays on a lent engine.
        """
        readers = self.workloads["readers"]
        document = words(random.Random("document"), readers.first_words)

        def is_loaded() -> bool:
            self.send(readers, [{"role": "user", "content": document}], 10)
            for host in HOSTS:
                self.fleet.engine(f"chat-{host}").control("/reset_prefix_cache")
            # An engine publishes the reset with its next step. The document's beginning goes to the same engine.
            self.send(readers, [{"role": "user", "content": document[: len(document) // 2]}], 10)
            return bool(self.fleet.prometheus.query('cairn_router_saved_tier_tokens_total{tier="shared"} > 0'))

        wait_until("an engine loads the document from its directory", is_loaded, pause=1)

    def warm_up(self) -> None:
        """Waits until the routers have seen enough responses to know the engines' usual speed."""
        wait_until("the fleet has served its first requests", lambda: sum(not each.failure for each in self.exchanges) >= 100)
        self._warm = time.time()

    def seconds_since_warm(self) -> int:
        return math.ceil(time.time() - self._warm)

    def between(self, start: float, end: float) -> list[Exchange]:
        """The requests that ended in this period."""
        return [exchange for exchange in self.exchanges if start < exchange.ended <= end]


def words(draw: random.Random, count: int) -> str:
    return " ".join(draw.choices(WORDS, k=count))


def read_stream(response: http.client.HTTPResponse, exchange: Exchange) -> str:
    if response.status != 200:
        exchange.failure = f"status {response.status}: {response.read()[:300]!r}"
        return ""
    output = ""
    for line in response:
        event = json.loads(line[6:]) if line.startswith(b"data: {") else {}
        for choice in event.get("choices", []):
            output += choice["delta"].get("content") or ""
        if output and not exchange.ttft:
            exchange.ttft = time.time() - exchange.sent
        if usage := event.get("usage"):
            exchange.prompt_tokens, exchange.output_tokens = usage["prompt_tokens"], usage["completion_tokens"]
            exchange.cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
        if "error" in event:
            exchange.failure = str(event["error"])
    if not exchange.output_tokens and not exchange.failure:
        exchange.failure = "the stream ended early"
    return output


@contextmanager
def running_traffic(fleet: Fleet) -> Iterator[Traffic]:
    """Starts all users. Their last requests end with the fleet."""
    traffic = Traffic(fleet)
    traffic.reread_from_directory()
    for name, workload in traffic.workloads.items():
        for number in range(workload.users):
            threading.Thread(target=traffic.run_user, args=(name, number), daemon=True).start()
    try:
        yield traffic
    finally:
        traffic.stops.set()
