#!/usr/bin/env python3
"""Compares the CPU time and memory of `cairn replay --advise` with those of the last release, on two generated recordings.

    tests/plans/speed.py [recording] [day] [--keep DIR]

CAIRN_RELEASES is the directory with the programs of the releases, as `tests/fixtures/setup.sh releases` prepares it.
The status is 1 if a result misses its limit.
"""

import argparse
import json
import math
import os
import random
import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CORES = 2
# The limits, as multiples of the last release's results. Releases are fully optimised, and the program of the tests isn't.
CPU_RATIO_MAX = 1.5
MEMORY_RATIO_MAX = 1.25
# Memory that the larger code of a build for tests may add.
MIB_MARGIN = 32
DAY_S = 86_400
# Engines that compute 4,000 prompt tokens per second, and take at least 25 ms for a step.
TIMING = {"step_base_s": 0.025, "prefill_token_s": 2.5e-4, "prefill_pair_s": 2e-9, "decode_sequence_s": 5e-4, "decode_context_s": 2e-7}

# Seconds, prompt tokens, output tokens, and the conversation.
Turn = tuple[float, int, int, int]


def chats(draw: random.Random) -> Iterator[Turn]:
    """30 minutes of chats with two to eight turns."""
    start, chat = 0.0, 0
    while (start := start + draw.expovariate(1.3)) < 1_800:
        chat, at = chat + 1, start
        tokens = 512 + int(draw.uniform(4_000, 6_500) if draw.random() < 0.08 else min(3_000, draw.lognormvariate(6.5, 0.7)))
        for _ in range(draw.randint(2, 8)):
            output = draw.randint(40, 160)
            if at < 1_800:
                yield at, tokens, output, chat
            tokens, at = tokens + output + draw.randint(50, 350), at + output * 0.035 + draw.uniform(4, 12)


def documents(draw: random.Random) -> Iterator[Turn]:
    """A day of conversations about documents. Noon has five times the load of midnight."""
    start, chat = 0.0, 0
    while (start := start + draw.expovariate(4.85)) < DAY_S:
        if draw.random() > 0.2 + 0.8 * math.sin(math.pi * start / DAY_S) ** 2:
            continue
        chat, at, tokens = chat + 1, start, draw.randint(6_000, 18_000)
        for _ in range(draw.randint(2, 6)):
            output = draw.randint(100, 500)
            if at < DAY_S:
                yield at, tokens, output, chat
            tokens, at = tokens + output + draw.randint(200, 3_000), at + 20 + draw.expovariate(1 / 20)


@dataclass
class Case:
    turns: Callable[[random.Random], Iterator[Turn]]
    block: int
    engines: int
    capacity_tokens: int
    slo_ttft: str


@dataclass
class Cost:
    cpu_s: float
    mib: float


CASES = {"recording": Case(chats, 64, 8, 131_072, "2s"), "day": Case(documents, 512, 200, 400_000, "10s")}


def write(case: Case, trace: Path) -> None:
    """Writes the two files of a recording. Each conversation begins with one of five system prompts of 512 tokens."""
    system = 512 // case.block
    with trace.open("w") as file:
        for at, tokens, output, chat in sorted(case.turns(random.Random(1))):
            ids = [(chat % 5 if block < system else chat + 5) * 1_000 + block for block in range(tokens // case.block)]
            row = {"timestamp": int(at * 1_000), "input_length": tokens, "output_length": output, "block_size": case.block, "hash_ids": ids}
            file.write(json.dumps(row, separators=(",", ":")) + "\n")
    fleet = {"version": 1, "model": "m", "policy": {"name": "round-robin"}, "engines": case.engines, "routers": 1, "timing": TIMING}
    fleet |= {"capacity_tokens": case.capacity_tokens, "slots": 256, "dropped": 0, "doubts": []}
    Path(f"{trace}.fleet.json").write_text(json.dumps(fleet))


def last_release() -> Path:
    commit = runpy.run_path(str(ROOT / "tests/fixtures/releases.py"))["RELEASES"][-1]
    folder = os.environ.get("CAIRN_RELEASES")
    if not folder or not (program := Path(folder, f"cairn-{commit}")).exists():
        sys.exit(f"CAIRN_RELEASES lacks the last release, cairn-{commit}; run `export $(tests/fixtures/setup.sh releases)`")
    return program


def measure(program: Path, case: Case, trace: Path, label: str) -> Cost:
    """Makes a plan, and prints its cost."""
    report = trace.with_suffix(f".{label}.json")
    options = f"--advise --json --peak-only --slo-ttft {case.slo_ttft} --slo-tpot 50ms --threads {CORES}".split()
    began = time.monotonic()
    with report.open("w") as output:
        advice = subprocess.Popen([program, "replay", "--trace", trace, "--html", report.with_suffix(".html"), *options], stdout=output)
        _, status, used = os.wait4(advice.pid, 0)
    if status:
        sys.exit(f"{program} failed on {trace}")
    cost = Cost(used.ru_utime + used.ru_stime, used.ru_maxrss / 1_024)
    result = json.loads(report.read_text())
    print(f"{trace.stem}, {label}: {result['requests']:,} requests on {case.engines} engines. {result['plan']['verdict']}")
    print(f"  {time.monotonic() - began:.0f} s, {cost.cpu_s:.0f} CPU s, {cost.mib:.0f} MiB", flush=True)
    return cost


def compare(program: Path, release: Path, name: str, folder: Path) -> bool:
    """Returns whether a case is within its limits. CPU time hardly depends on the machine's other programs."""
    case = CASES[name]
    trace = folder / f"{name}.jsonl"
    if not Path(f"{trace}.fleet.json").exists():
        # The peak memory of a child process includes that of its parent, and a day's turns take much.
        with ProcessPoolExecutor(1) as writer:
            writer.submit(write, case, trace).result()
    old = measure(release, case, trace, "release")
    new = measure(program, case, trace, "current")
    limit = Cost(CPU_RATIO_MAX * old.cpu_s, MEMORY_RATIO_MAX * old.mib + MIB_MARGIN)
    print(f"  limits: {limit.cpu_s:.0f} CPU s, {limit.mib:.0f} MiB")
    return new.cpu_s <= limit.cpu_s and new.mib <= limit.mib


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="recording or day; default: both")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="directory that keeps the traces and the plans")
    args = parser.parse_args()
    if unknown := set(args.cases) - set(CASES):
        parser.error(f"there is no case {unknown.pop()}; name recording or day")
    program = Path(os.environ.get("CAIRN_BIN", ROOT / "target/quick/cairn"))
    release = last_release()
    with tempfile.TemporaryDirectory() as temporary:
        folder = args.keep or Path(temporary)
        folder.mkdir(parents=True, exist_ok=True)
        results = [compare(program, release, name, folder) for name in args.cases or CASES]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
