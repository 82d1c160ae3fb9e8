#!/usr/bin/env python3
"""Measures the time and memory of `cairn replay --advise` on two generated recordings. docs/sizing.md has the method.

    tests/plans/speed.py [recording] [day] [--keep DIR]

The status is 1 if a result misses its limit.
"""

import argparse
import json
import math
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

CORES = 2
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
    seconds_max: float
    mib_max: float = 2_048


CASES = {"recording": Case(chats, 64, 8, 131_072, "2s", 60), "day": Case(documents, 512, 200, 400_000, "10s", 900)}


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


def measure(program: Path, name: str, folder: Path) -> bool:
    """Prints the result of a case, and returns whether it is within its limits."""
    case, trace, report = CASES[name], folder / f"{name}.jsonl", folder / f"{name}.json"
    if not Path(f"{trace}.fleet.json").exists():
        write(case, trace)
    options = f"--advise --json --peak-only --slo-ttft {case.slo_ttft} --slo-tpot 50ms --threads {CORES}".split()
    began = time.monotonic()
    with report.open("w") as output:
        advice = subprocess.Popen([program, "replay", "--trace", trace, "--html", folder / f"{name}.html", *options], stdout=output)
        _, status, used = os.wait4(advice.pid, 0)
    if status:
        sys.exit(f"{program} failed on {trace}")
    seconds, cpu_s, mib = time.monotonic() - began, used.ru_utime + used.ru_stime, used.ru_maxrss / 1_024
    result = json.loads(report.read_text())
    print(f"{name}: {result['requests']:,} requests on {case.engines} engines. {result['plan']['verdict']}")
    print(f"  {seconds:.0f} s (limit {case.seconds_max:.0f}), {cpu_s:.0f} CPU s, {mib:.0f} MiB (limit {case.mib_max:.0f})")
    # Other programs can make the time on the clock longer, but a single core would need no more than the CPU time.
    return min(seconds, cpu_s) <= case.seconds_max and mib <= case.mib_max


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="recording or day; default: both")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="directory that keeps the traces and the plans")
    args = parser.parse_args()
    if unknown := set(args.cases) - set(CASES):
        parser.error(f"there is no case {unknown.pop()}; name recording or day")
    program = Path(os.environ.get("CAIRN_BIN", Path(__file__).resolve().parents[2] / "target/quick/cairn"))
    with tempfile.TemporaryDirectory() as temporary:
        folder = args.keep or Path(temporary)
        folder.mkdir(parents=True, exist_ok=True)
        results = [measure(program, name, folder) for name in args.cases or CASES]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
