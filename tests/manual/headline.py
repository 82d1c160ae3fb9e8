"""Writes the table of the README: the engines that Cairn and `lmetric` need, if each may choose its layout.

A layout is aggregated, or P/D in any ratio. The search begins at the table's present figures. It assumes that more engines never
lower the SLO attainment, and that the attainment has one peak over the ratios. Each row is written as soon as it is known. Replays are
cached for each build of the program, so an interrupted run continues. CAIRN_DATA names the directory of the public traces."""

import argparse
import functools
import gzip
import hashlib
import json
import os
import random
import re
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
ATTAINMENT = 0.95
# As in production, both sides have two routers. As in a plan, the TTFT p99 may be six times the SLO.
ROUTERS, TTFT_P99_MAX_MS = 2, 60_000
# Each copy of a trace begins this much later than the one before, so that their bursts don't coincide.
COPY_DELAY_MS = 150_000
ENGINES_MAX = 64
TABLE_HEAD = "| load and engines | TPOT SLO | Cairn | `lmetric` | saving |\n|---|---|---|---|---|\n"


class Trace(NamedTuple):
    file: str
    # The resolution of the file's times. Each request gets a random moment of its interval.
    tick_ms: int


class Layout(NamedTuple):
    engines: int
    # 0: aggregated.
    prefill: int

    def __str__(self) -> str:
        return f"{self.engines} ({self.prefill}P + {self.engines - self.prefill}D)" if self.prefill else str(self.engines)


class Load(NamedTuple):
    label: str
    trace: Trace
    copies: int
    tpot_ms: int
    options: str
    # Where the searches for Cairn and for the rival begin, if the table lacks the row.
    guesses: list[Layout]

    def first_cells(self) -> str:
        return f"| {self.label} | {self.tpot_ms} ms |"


CHAT, AGENTS = Trace("mooncake_conversation.jsonl", 3_000), Trace("claudecode_60min_b512.jsonl", 1)
QWEN, LLAMA, GLM = "--timing qwen3-32b-bf16-2xh100", "--timing llama-70b-fp8-4xh100", "--timing glm-5.2-8xb200"
TIER = f"{LLAMA} --cpu-tokens 4000000"
LOADS = {
    "chat-tight": Load("chat, Qwen3-32B", CHAT, 2, 25, QWEN, [Layout(12, 7), Layout(13, 8)]),
    "chat": Load("chat, Qwen3-32B", CHAT, 2, 50, QWEN, [Layout(10, 6), Layout(12, 8)]),
    "agents": Load("coding agents, Llama-70B", AGENTS, 5, 50, LLAMA, [Layout(14, 0), Layout(18, 0)]),
    "agents-tier-tight": Load("coding agents, Llama-70B with a CPU tier", AGENTS, 5, 25, TIER, [Layout(12, 6), Layout(15, 9)]),
    "agents-tier": Load("coding agents, Llama-70B with a CPU tier", AGENTS, 5, 50, TIER, [Layout(9, 5), Layout(12, 8)]),
    "chat-glm": Load("chat at 12 times its speed, GLM-5.2 groups", CHAT, 1, 33, f"{GLM} --speed 12", [Layout(7, 6), Layout(7, 6)]),
    "agents-glm": Load("agents at 6 times their speed, GLM-5.2 groups", AGENTS, 5, 25, f"{GLM} --speed 6", [Layout(7, 5), Layout(8, 5)]),
}


def overlaid(trace: Trace, copies: int, data: Path) -> str:
    """The traffic of `copies` times the users. The copies share no block and no session."""
    originals = [json.loads(line) for line in gzip.decompress((data / f"{trace.file}.gz").read_bytes()).splitlines()]
    draw, rows = random.Random(1), []
    for copy in range(copies):
        for row in originals:
            ms = row["timestamp"] + draw.randrange(trace.tick_ms) + copy * COPY_DELAY_MS
            moved = {"timestamp": ms, "block_size": 512, "hash_ids": [copies * block + copy for block in row["hash_ids"]]}
            moved |= {"session_id": f"{copy}:{row['session_id']}"} if "session_id" in row else {}
            rows.append(moved | {key: row[key] for key in ("input_length", "output_length")})
    return "".join(json.dumps(row) + "\n" for row in sorted(rows, key=lambda row: row["timestamp"]))


def score(attainment: float, ttft_p99_ms: float) -> float:
    """The SLO attainment; less than enough if late requests wait too long."""
    return attainment if ttft_p99_ms <= TTFT_P99_MAX_MS else min(attainment, ATTAINMENT) * TTFT_P99_MAX_MS / ttft_p99_ms


def smallest(replay: Callable[[Layout], float], guess: Layout) -> Layout:
    """The smallest fleet that reaches the attainment. `replay` returns the attainment of a layout."""
    attainment = functools.cache(replay)

    def resized(layout: Layout, engines: int) -> Layout:
        prefill = max(1, round(engines * layout.prefill / layout.engines)) if layout.prefill else 0
        return Layout(engines, min(prefill, engines - 1))

    def improved(layout: Layout) -> Layout:
        """A layout of the same size that is enough, or else the best one."""
        if attainment(layout) >= ATTAINMENT or layout.engines == 1:
            return layout
        split = layout if layout.prefill else Layout(layout.engines, layout.engines // 2)
        for step in (1, -1):
            while attainment(split) < ATTAINMENT and 0 < (other := Layout(split.engines, split.prefill + step)).prefill < split.engines:
                if attainment(other) <= attainment(split):
                    break
                split = other
        return split if attainment(split) >= ATTAINMENT else max(Layout(layout.engines, 0), split, key=attainment)

    # Showing that a size is too small takes four replays or more, so the search first looks for any fleet that is enough.
    larger = (resized(guess, guess.engines + more) for more in range(3))
    best = next((layout for layout in larger if attainment(layout) >= ATTAINMENT), guess)
    while attainment(best) < ATTAINMENT:
        if best.engines >= ENGINES_MAX:
            raise ValueError(f"{best.engines} engines are too few; check that an idle engine meets the SLOs")
        best = improved(resized(best, best.engines + 2))
    while best.engines > 1 and attainment(fewer := improved(resized(best, best.engines - 1))) >= ATTAINMENT:
        best = fewer
    return best


def row_of(load: Load, page: str) -> str:
    """The load's line in the table; empty if there is none."""
    return next((line for line in page.splitlines(keepends=True) if line.startswith(load.first_cells())), "")


def layouts_in(row: str) -> list[Layout]:
    cells = re.findall(r"\| (\d+)(?: \((\d+)P \+ \d+D\))?(?= \|)", row)
    return [Layout(int(engines), int(prefill or 0)) for engines, prefill in cells]


def page_with(page: str, load: Load, ours: Layout, theirs: Layout) -> str:
    """The page with this row added or replaced."""
    row = f"{load.first_cells()} {ours} | {theirs} | {100 * (1 - ours.engines / theirs.engines):.0f} % |\n"
    rows = "".join(row if each == load else row_of(each, page) for each in LOADS.values())
    written, tables = re.subn(re.escape(TABLE_HEAD) + r"(\|.*\n)*", TABLE_HEAD + rows, page)
    if tables != 1:
        raise ValueError(f"the page needs one table that begins with:\n{TABLE_HEAD}")
    return written


def measure(name: str, page: str, program: Path, data: Path, folder: Path) -> list[Layout]:
    """The smallest fleets of Cairn and of the rival."""
    load, trace = LOADS[name], folder / f"{name}.jsonl"
    trace.write_text(overlaid(load.trace, load.copies, data))
    inputs = hashlib.sha256(program.read_bytes() + trace.read_bytes()).hexdigest()

    def replay(policy: str, layout: Layout) -> float:
        options = f"{load.options} --block-size 512 --seeds 1 --threads 1 --routers {ROUTERS} --no-sizing --json --policies {policy}"
        for kind in ["slo", "target"] if policy == "kv" else ["slo"]:
            options += f" --{kind}-ttft 10s --{kind}-tpot {load.tpot_ms}ms"
        # Like other routers, the rival disaggregates every request.
        roles = f" --prefill {layout.prefill} --decode {layout.engines - layout.prefill} --split {'auto' if policy == 'kv' else 0}"
        options += roles if layout.prefill else f" --engines {layout.engines}"
        report = folder / f"{hashlib.sha256((inputs + options).encode()).hexdigest()[:16]}.json"
        if not report.exists():
            report.write_bytes(subprocess.check_output([program, "replay", "--trace", trace, *options.split()]))
        run = json.loads(report.read_text())["runs"][0]
        share, p99_ms = float(run["goodput"]["request_share"]), float(run["ttft_ms"]["p99"])
        print(f"{name}, {policy} on {layout}: {share:.2%}, TTFT p99 {p99_ms / 1e3:.0f} s", file=sys.stderr)
        return score(share, p99_ms)

    sides = zip(["kv", "lmetric"], layouts_in(row_of(load, page)) or load.guesses, strict=True)
    return [smallest(functools.partial(replay, policy), guess) for policy, guess in sides]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, nargs="?", default=ROOT / "target/release/cairn")
    parser.add_argument("--load", action="append", choices=LOADS, help="renew only this row; repeat for more")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="rows that are measured at the same time")
    parser.add_argument("--cache", type=Path, default=ROOT / "target/headline", help="directory for traces and reports")
    parser.add_argument("--page", type=Path, default=ROOT / "README.md")
    parser.add_argument("--print-chat", action="store_true", help="only print one copy of the chat trace, for `cairn bench live`")
    arguments = parser.parse_args()
    data = Path(os.environ.get("CAIRN_DATA") or parser.error("set CAIRN_DATA; `tests/fixtures/setup.sh traces` downloads the traces"))
    if arguments.print_chat:
        print(overlaid(CHAT, 1, data), end="")
        return
    arguments.cache.mkdir(parents=True, exist_ok=True)
    page, pool = arguments.page, ThreadPoolExecutor(arguments.jobs)
    try:
        inputs = page.read_text(), arguments.program.resolve(), data, arguments.cache
        jobs = {pool.submit(measure, name, *inputs): LOADS[name] for name in dict.fromkeys(arguments.load or LOADS)}
        for job in as_completed(jobs):
            page.write_text(page_with(page.read_text(), jobs[job], *job.result()))
            print(row_of(jobs[job], page.read_text()), end="", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)


if __name__ == "__main__":
    main()
