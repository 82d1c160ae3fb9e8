"""Sends the same requests of clients with timeouts through a router of each program, and compares what each sender gets.

The engine is a mock with a few slots, so the input mostly waits. The load ranges from idle to overloaded.
"""

import random
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

import mock_engine
from difference import Case, Difference, Loss, Programs, facts_of
from live_fleets import tenant_key
from mock_engine import CUT, MockEngine, Reply, vllm_metrics
from testbed import Router, Testbed

# Requests arrive for this time. Clients that still wait after the longest short timeout leave, and don't count as served.
SECONDS = 21
SHORT_TIMEOUTS_S = 3, 6
# The default of OpenAI's and Anthropic's SDKs.
DEFAULT_TIMEOUT_S = 600
TIMEOUT_HEADERS = "x-stainless-read-timeout", "x-stainless-timeout"
STEP_S = 0.05
# A sender's limit, which bounds the CPU time.
REQUESTS_PER_S_MAX = 6
# Until a router has seen some responses, it assumes long ones.
WARM_UP_REQUESTS = 12

# A sender is worse off if it loses this share of its served requests, and this number.
SHARE_MARGIN = 0.15
REQUESTS_MARGIN = 4

SERVED, REJECTED, FAILED = "served", "rejected", "timed out or failed"


class SlotEngine(MockEngine):
    """Like vLLM, it gives slots in the order of arrival, and drops a request whose client has left.

    The first token of a prompt is the number of tokens after which the model stops.
    """

    def __init__(self, slots: int) -> None:
        super().__init__(routes={"/metrics": self._metrics})
        self._slots = slots
        self._present: deque[object] = deque()
        self._changed = threading.Condition()

    def complete(self, request: mock_engine.Request) -> Reply:
        prompt, ticket = request.json()["prompt"], object()
        with self._changed:
            self._present.append(ticket)
            while self._present.index(ticket) >= self._slots and not request.has_client_left(0):
                self._changed.wait(2 * STEP_S)
        has_left = request.has_client_left(prompt[0] * STEP_S)
        with self._changed:
            self._present.remove(ticket)
            self._changed.notify_all()
        usage = {"prompt_tokens": len(prompt), "completion_tokens": prompt[0]}
        return CUT if has_left else Reply(200, {"choices": [{"index": 0, "text": "a", "finish_reason": "stop"}], "usage": usage})

    def _metrics(self, request: mock_engine.Request) -> Reply:
        present = len(self._present)
        return vllm_metrics(running=min(present, self._slots), waiting=max(present - self._slots, 0), blocks=1_000_000)(request)


@dataclass(frozen=True)
class Sender:
    """An application that uses no streams."""

    number: int
    # `None` if the router has no tenants.
    tenant: int | None
    # The number of fairness ids that it sends in turn.
    ids: int
    response_s: float
    timeout_s: int
    timeout_header: str
    max_tokens: int
    # The share of the engine's slots that it needs.
    load: float
    # The number of requests that it sends at once.
    burst: int

    def __str__(self) -> str:
        return (
            f"sender {self.number} (tenant {self.tenant}, {self.ids} fairness ids, {self.load:.0%} of the engine, bursts of {self.burst}, "
            f"responses of {self.response_s} s, timeout {self.timeout_s} s)"
        )


@dataclass(frozen=True)
class Request:
    at_s: float
    sender: Sender
    prompt: list[int]
    headers: dict[str, str]


# The number of requests with each outcome.
Counts = dict[Sender, Counter[str]]


def draw_senders(slots: int, draw: random.Random) -> list[Sender]:
    """The first sender sets the load. The others are mostly light, and have short responses."""
    tenants, senders = draw.choice([0, 1, 3, 3, 3]), []
    for number in range(draw.choice([1, 2, 2, 2, 3])):
        is_light = number > 0 and draw.random() < 0.75
        response_s = 0.15 if is_light else draw.choice([0.75, 0.75, 1.5, 2, 3])
        timeouts_s = [each for each in SHORT_TIMEOUTS_S if each >= 2 * response_s]
        load = draw.choice([1, 2]) * response_s / slots if is_light else draw.choice([0.2, 0.7, 0.9, 1.3, 2, 2])
        sender = Sender(
            number=number,
            tenant=number % tenants if tenants else None,
            ids=draw.choice([0, 0, 1, 20, 1_000]),
            response_s=response_s,
            timeout_s=draw.choice([timeouts_s[0], timeouts_s[0], timeouts_s[-1], *([] if is_light else [DEFAULT_TIMEOUT_S])]),
            timeout_header=draw.choice(TIMEOUT_HEADERS),
            max_tokens=4_096 if draw.random() < 0.9 else 256,
            load=min(load, REQUESTS_PER_S_MAX * response_s / slots),
            burst=draw.choice([1, 4]),
        )
        senders.append(sender)
    return senders


def requests_of(sender: Sender, slots: int, draw: random.Random) -> Iterator[Request]:
    gap_s = sender.burst * sender.response_s / (sender.load * slots)
    bursts = max(1, round(SECONDS / gap_s))
    times = [(number + draw.random()) * SECONDS / bursts for number in range(bursts)]
    for number, at_s in enumerate(each for each in times for _ in range(sender.burst)):
        headers = {sender.timeout_header: str(sender.timeout_s), **key_of(sender)}
        if sender.ids:
            headers["x-llm-d-inference-fairness-id"] = f"user-{sender.number}-{number % sender.ids}"
        tokens = round(sender.response_s / STEP_S * draw.uniform(0.8, 1.2))
        # Both routers see a burst in the same order.
        yield Request(at_s + 0.02 * (number % sender.burst), sender, [tokens, *draw.choices(range(1_000), k=30)], headers)


def key_of(sender: Sender) -> dict[str, str]:
    return {} if sender.tenant is None else {"authorization": f"Bearer {tenant_key(sender.tenant)}"}


def start(bed: Testbed, slots: int, senders: list[Sender]) -> Router:
    tenants = []
    for number in sorted({sender.tenant for sender in senders if sender.tenant is not None}):
        key_file = bed.folder / f"tenant-{number}.key"
        key_file.write_text(tenant_key(number))
        tenants.append({"name": f"tenant-{number}", "api_key_file": str(key_file)})
    settings = {"tenant": tenants, "queue": {"trust_headers": True}, "download_tokenizers": False, "io_threads": 1, "drain_grace_ms": 0}
    router = bed.cluster([SlotEngine(slots)], [{"events": "off", "max_num_seqs": slots}], health_check_interval_ms=1_000, **settings)
    for _ in range(WARM_UP_REQUESTS):
        if (response := router.complete({"model": "m", "prompt": [2], "max_tokens": 2}, key_of(senders[0]))).status != 200:
            raise RuntimeError(f"{bed.program} doesn't serve a request on an idle engine: {response}")
    return router


def outcome_of(router: Router, request: Request, began: float) -> str:
    timeout_s = min(request.sender.timeout_s, max(STEP_S, began + SECONDS + max(SHORT_TIMEOUTS_S) - time.monotonic()))
    body = {"model": "m", "prompt": request.prompt, "max_tokens": request.sender.max_tokens}
    try:
        return {200: SERVED, 429: REJECTED}.get(router.complete(body, request.headers, timeout_s).status, FAILED)
    except (OSError, HTTPException):
        return FAILED


def play(routers: list[Router], requests: list[Request]) -> list[list[str]]:
    """The outcomes at each router. All get a request at the same time, so other work on the machine slows them alike."""
    with ThreadPoolExecutor(len(routers) * len(requests)) as clients:
        began, sent = time.monotonic(), []
        for request in requests:
            time.sleep(max(0, began + request.at_s - time.monotonic()))
            sent.append([clients.submit(outcome_of, router, request, began) for router in routers])
    return [[outcome.result() for outcome in at_router] for at_router in zip(*sent, strict=True)]


def counted(requests: list[Request], outcomes: list[str]) -> Counts:
    counts: Counts = {request.sender: Counter() for request in requests}
    for request, outcome in zip(requests, outcomes, strict=True):
        counts[request.sender][outcome] += 1
    return counts


def losses(new: Counter[str], old: Counter[str]) -> Iterator[Loss]:
    """A rejection in place of a timeout is no loss."""
    margin = max(REQUESTS_MARGIN, SHARE_MARGIN * old[SERVED])
    if old[SERVED] - new[SERVED] >= margin:
        kept = new[SERVED] / old[SERVED]
        yield Loss("throughput", f"{new[SERVED]} of {old.total()} requests are served, instead of {old[SERVED]}", kept)
        if new[REJECTED] - old[REJECTED] >= margin:
            yield Loss("rejections", f"{new[REJECTED]} of {old.total()} requests are rejected, instead of {old[REJECTED]}", kept)


def facts_about(sender: Sender, old: Counts) -> frozenset[str]:
    senders = list(old)
    longer = [each for each in senders if each.response_s >= 4 * sender.response_s]
    conditions: dict[str, object] = {
        "many fairness ids": sender.ids > 1,
        "another tenant has longer responses": any(each.tenant != sender.tenant for each in longer),
        "its tenant has longer responses": any(each.tenant == sender.tenant for each in longer),
        "default timeout": sender.timeout_s == DEFAULT_TIMEOUT_S,
        "the old router served nine tenths": old[sender][SERVED] >= 0.9 * old[sender].total(),
        "overload": sum(each.load for each in senders) > 1.05,
    }
    return facts_of(when=conditions)


def compare(programs: Programs, case: Case) -> list[Difference]:
    shape, details = random.Random(case.seed), random.Random(f"{case.seed} {case.variant}")
    slots = shape.choice([2, 2, 4])
    senders = draw_senders(slots, shape)
    requests = sorted((each for sender in senders for each in requests_of(sender, slots, details)), key=lambda each: each.at_s)
    (case.folder / "input.txt").write_text("".join(f"{line}\n" for line in [f"{slots} slots", *senders]))

    def testbed(program: Path, name: str) -> Testbed:
        (case.folder / name).mkdir()
        return Testbed(program, program, case.folder / name)

    with testbed(programs.new, "new") as new_bed, testbed(programs.old, "old") as old_bed:
        outcomes = play([start(bed, slots, senders) for bed in (new_bed, old_bed)], requests)
    new, old = (counted(requests, each) for each in outcomes)
    (case.folder / "results.txt").write_text("".join(f"{each}: new {dict(new[each])}, old {dict(old[each])}\n" for each in senders))
    return [loss.of(str(sender), facts_about(sender, old)) for sender in senders for loss in losses(new[sender], old[sender])]
