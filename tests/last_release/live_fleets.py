"""Runs the same healthy fleet with the roles of both programs, and compares the clients' statuses and the findings above a note.

The engines are simulated ones of the new program, and differ in speed, cache, slots and revision. The load is light.
"""

import json
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Any

import client
from difference import Case, Difference, Programs, facts_of
from testbed import Router, Testbed
from testkit import wait_until

# Routers compare engines after 16 responses of each, and then need five samples that are 2 s apart.
SECONDS = 30
REQUESTS_PER_S_AND_ENGINE = 2
# A finding counts if it is in each of these last samples, which are a second apart.
LASTING_SAMPLES = 5
WORDS = "the of and to in is that for it as with on be at by this from or an not".split()
COSTS = {"step_base_s": 0.02, "prefill_token_s": 1e-4, "prefill_pair_s": 2e-9, "decode_sequence_s": 6e-6, "decode_context_s": 5e-8}
LOAD_COSTS = {"host_load_base_s": 0.001, "host_load_token_s": 6.6e-6, "transfer_base_s": 0.003, "transfer_token_s": 3.3e-6}


@dataclass(frozen=True)
class EngineKind:
    """A kind of GPU, and the flags of its engines."""

    slowdown: float
    gpu_blocks: int
    cpu_blocks: int
    slots: int
    revision: str

    def settings(self) -> dict[str, Any]:
        return {
            "timing": {"custom": {name: self.slowdown * cost for name, cost in COSTS.items()} | LOAD_COSTS},
            "cache": {"gpu_blocks": self.gpu_blocks, "cpu_blocks": self.cpu_blocks},
            "scheduler": {"max_num_seqs": self.slots},
            "responses": {"stream_interval": 4},
            "events": {"self_describing": True},
        }


@dataclass(frozen=True)
class Fleet:
    # The kind and the role of each engine.
    engines: list[tuple[EngineKind, str]]
    queue: dict[str, object]
    tenants: int


@dataclass(frozen=True)
class Request:
    at_s: float
    path: str
    body: dict[str, object]
    tenant: int


@dataclass(frozen=True)
class Results:
    # The number of responses for each path and outcome, apart from success.
    failures: Counter[str]
    # The problem of each finding, by its check: those that last, and all that were seen.
    lasting: dict[str, str]
    seen: set[str]


def draw_fleet(draw: random.Random) -> Fleet:
    is_split = draw.random() < 0.3
    # Engines exchange KV only within one revision.
    revisions = ["a", "a"] if is_split or draw.random() < 0.4 else ["a", "b"]
    kinds = [
        EngineKind(slowdown, draw.choice([8_193, 32_769]), draw.choice([0, 0, 65_536]), draw.choice([32, 256]), revision)
        for slowdown, revision in zip([1, draw.choice([1.1, 1.5, 1.5, 2])], revisions, strict=True)
    ]
    draw.shuffle(kinds)
    roles = ["prefill", "decode", "decode"] if is_split else ["both"] * 3
    engines = list(zip([*kinds, draw.choice(kinds)], roles, strict=True))[: draw.choice([2, 2, 3])]
    queue: dict[str, object] = {"target_ttft_ms": draw.choice([0, 10_000]), "target_tpot_ms": draw.choice([0, 250])}
    if draw.random() < 0.5:
        queue |= {"classes": {"urgent": 10}, "service_tiers": {"priority": "urgent"}}
    return Fleet(engines, queue, draw.choice([0, 0, 2]))


def draw_requests(fleet: Fleet, draw: random.Random) -> list[Request]:
    def words(count: int) -> str:
        return " ".join(draw.choices(WORDS, k=count))

    system_prompts = [words(200) for _ in range(6)]
    rate, requests = REQUESTS_PER_S_AND_ENGINE * len(fleet.engines), []
    for number in range(SECONDS * rate):
        text = draw.choice(["", draw.choice(system_prompts)]) + words(draw.randint(100, 800))
        body: dict[str, object] = {"model": "m", "max_tokens": draw.randint(20, 48), "stream": draw.random() < 0.8}
        path = draw.choice(["/v1/chat/completions", "/v1/completions"])
        body |= {"messages": [{"role": "user", "content": text}]} if "chat" in path else {"prompt": text}
        if draw.random() < 0.2:
            body["service_tier"] = "priority"
        requests.append(Request((number + draw.random()) / rate, path, body, draw.randrange(max(1, fleet.tenants))))
    return requests


def tenant_key(number: int) -> str:
    return random.Random(number).randbytes(24).hex()


def start(bed: Testbed, fleet: Fleet) -> tuple[str, Router]:
    """Returns the address of the index, and the router."""
    engines = [bed.engine(**kind.settings()) for kind, _ in fleet.engines]
    sections = [
        {"url": engine.url, "role": role, "revision": kind.revision} for engine, (kind, role) in zip(engines, fleet.engines, strict=True)
    ]
    tenants = []
    for number in range(fleet.tenants):
        key_file = bed.folder / f"tenant-{number}.key"
        key_file.write_text(tenant_key(number))
        tenants.append({"name": f"tenant-{number}", "api_key_file": str(key_file)})
    index = bed.index()
    bed.agent(index, sections)
    settings = {"learn_speeds": True, "health_check_interval_ms": 1_000, "download_tokenizers": False, "drain_grace_ms": 0}
    router = bed.router_of(index, engines, queue=fleet.queue, tenant=tenants, **settings)
    wait_until("the router knows the load of all engines", lambda: router.knows_loads(engines))
    return index, router


def failure_of(router: Router, request: Request, began: float) -> str | None:
    time.sleep(max(0, began + request.at_s - time.monotonic()))
    try:
        response = client.post(router.url + request.path, request.body, {"authorization": f"Bearer {tenant_key(request.tenant)}"})
    except (OSError, HTTPException):
        return f"no whole response at {request.path}"
    if response.status != 200:
        return f"status {response.status} at {request.path}"
    return f"an error event at {request.path}" if b'"error"' in response.body else None


def above_a_note(findings: Any) -> dict[str, str]:
    return {finding["check"]: finding["problem"] for finding in findings if finding["severity"] != "note"}


def play(program: Path, engine_program: Path, fleet: Fleet, requests: list[Request], folder: Path) -> Results:
    folder.mkdir()
    with Testbed(program, engine_program, folder) as bed, ThreadPoolExecutor(32) as clients:
        index, router = start(bed, fleet)
        began, samples = time.monotonic(), []
        outcomes = [clients.submit(failure_of, router, request, began) for request in requests]
        while not all(outcome.done() for outcome in outcomes):
            time.sleep(1)
            samples.append(above_a_note(router.status()["findings"]))
        of_doctor = above_a_note(json.loads(bed.run("doctor", "--json", "--index", index, "--router", router.url))["findings"])
    seen = {check for sample in samples for check in sample}
    lasting = {check: problem for check, problem in samples[-1].items() if all(check in each for each in samples[-LASTING_SAMPLES:])}
    # The doctor also repeats the router's findings.
    lasting |= {check: problem for check, problem in of_doctor.items() if check not in seen}
    return Results(Counter(filter(None, (outcome.result() for outcome in outcomes))), lasting, seen | set(of_doctor))


def compare(programs: Programs, case: Case) -> list[Difference]:
    fleet = draw_fleet(random.Random(case.seed))
    requests = draw_requests(fleet, random.Random(f"{case.seed} {case.variant}"))
    (case.folder / "input.txt").write_text(f"{fleet}\n")
    # Both run at the same time, so other work on the machine slows both.
    with ThreadPoolExecutor(2) as pool:
        sides = [(programs.new, "new"), (programs.old, "old")]
        new, old = pool.map(lambda side: play(side[0], programs.new, fleet, requests, case.folder / side[1]), sides)
    (case.folder / "results.txt").write_text(f"new: {new}\nold: {old}\n")
    if old.failures.total() > len(requests) / 4:
        raise RuntimeError(f"the fleet isn't healthy with the old program, so the comparison says nothing: {old.failures}")
    conditions: dict[str, object] = {
        "P/D": any(role == "prefill" for _, role in fleet.engines),
        "unequal speeds": len({kind.slowdown for kind, _ in fleet.engines}) > 1,
        "several revisions": len({kind.revision for kind, _ in fleet.engines}) > 1,
    }
    failures = [
        Difference("status", failure, f"{count} of {len(requests)} requests, instead of {old.failures[failure]}", facts_of(when=conditions))
        for failure, count in new.failures.items()
        if count > old.failures[failure]
    ]
    findings = [
        Difference("finding", check, problem, facts_of(check, when=conditions))
        for check, problem in new.lasting.items()
        if check not in old.seen
    ]
    return failures + findings
