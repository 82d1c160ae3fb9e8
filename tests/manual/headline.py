"""Measures the README's headline: the engines that Cairn, the best cache-aware rival and a plain balancer need.

docs/replay-results.md gets the counts, and the winning set-ups, at which the next search begins. A row is written only when its searches
have ended. The README's chart and figures are made from these tables.
Replays are cached for each build of the program, so an interrupted run continues. CAIRN_DATA names the directory of the public traces."""

import argparse
import functools
import gzip
import hashlib
import json
import math
import os
import random
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import NamedTuple

from fleet_search import (
    ENOUGH,
    FETCH,
    FETCH_AFTER,
    LEADING_POLICIES,
    Score,
    Setup,
    cairn_setups,
    nearby_cairns,
    nearby_rivals,
    rival_setups,
    smallest,
    smallest_balanced,
)
from headline_chart import Counts, chart

ROOT = Path(__file__).resolve().parents[2]
README, MANUAL, CHART = "README.md", "docs/replay-results.md", "docs/images/engines-needed.svg"
ATTAINMENT = 0.95
# As in a plan, the TTFT p99 may be six times the SLO.
TTFT_P99_MAX_MS = 60_000
# In each overlay, a copy of the trace begins this much later than the one before, so that their bursts don't coincide.
COPY_DELAYS_MS = (150_000, 210_000)
# A plain balancer gets at most this multiple of Cairn's engines.
BALANCED_MAX = 2
COUNTS_HEAD = "| load and engines | TPOT SLO | Cairn | best rival | saving | plain balancer |\n|---|---|---|---|---|---|\n"
SETUPS_HEAD = (
    "| load and engines | TPOT SLO | set-up | SLO attainment | TTFT p99 in s | best with one engine fewer |\n|---|---|---|---|---|---|\n"
)
PRICE = re.compile(r"(?<=wait up to )[\d.]+(?= times as long)")
BALANCER_SAVING = re.compile(r"(?<=at least )\d+(?= % fewer engines than a plain)")
RIVAL_SAVING = re.compile(r"(?<=up to )\d+(?= % fewer than the best)")
TOO_FEW = "are too few"


class Trace(NamedTuple):
    file: str
    # The resolution of the file's times. Each request gets a random moment of its interval.
    tick_ms: int


class Load(NamedTuple):
    label: str
    trace: Trace
    copies: int
    tpot_ms: int
    options: str
    # Where the searches begin if the manual lacks the row. As in production, Cairn has two routers.
    guesses: tuple[Setup, Setup] = Setup("kv", 2, 12), Setup(LEADING_POLICIES[0], 1, 12)

    def first_cells(self) -> str:
        return f"| {self.label} | {self.tpot_ms} ms |"


CHAT, AGENTS = Trace("mooncake_conversation.jsonl", 3_000), Trace("claudecode_60min_b512.jsonl", 1)
QWEN, LLAMA = "--timing qwen3-32b-bf16-2xh100", "--timing llama-70b-fp8-4xh100"
TIER = f"{LLAMA} --cpu-tokens 4000000"
FETCHING = Setup("kv", 2, 11, 3, fetch=FETCH), Setup("lmetric", 2, 12, 7, 0, FETCH_AFTER)
LOADS = {
    "chat": Load("chat, Qwen3-32B", CHAT, 2, 50, QWEN),
    "agents": Load("coding agents, Llama-70B", AGENTS, 5, 50, LLAMA),
    "agents-tier-tight": Load("coding agents, Llama-70B with a CPU tier", AGENTS, 5, 25, TIER),
    "agents-tier": Load("coding agents, Llama-70B with a CPU tier", AGENTS, 5, 50, TIER),
    "agents-peers": Load("coding agents, Llama-70B with peer fetch", AGENTS, 5, 25, TIER, FETCHING),
}


class Result(NamedTuple):
    attainment: float
    ttft_p99_ms: float

    def margin(self) -> float:
        """The SLO attainment minus the goal; negative if late requests wait too long."""
        if self.ttft_p99_ms <= TTFT_P99_MAX_MS:
            return self.attainment - ATTAINMENT
        return min(self.attainment, ATTAINMENT) * TTFT_P99_MAX_MS / self.ttft_p99_ms - ATTAINMENT

    def percent(self) -> str:
        """Rounded down, so that a miss never looks like the goal."""
        return f"{math.floor(1_000 * self.attainment + 1e-9) / 10:.1f} %"

    def shortfall(self) -> str:
        return self.percent() + (f", p99 {self.ttft_p99_ms / 1e3:.0f} s" if self.ttft_p99_ms > TTFT_P99_MAX_MS else "")


class Need(NamedTuple):
    """The smallest fleet of one side."""

    setup: Setup
    # One for each overlay.
    results: list[Result]
    # Of the best set-up with one engine fewer, on the overlay that it failed.
    fewer: Result | None

    def amount(self) -> str:
        engines, prefill = self.setup.engines, self.setup.prefill
        return f"{engines} ({prefill}P + {engines - prefill}D)" if prefill else str(engines)

    def cells(self) -> str:
        attainments = ", ".join(result.percent() for result in self.results)
        waits = ", ".join(f"{result.ttft_p99_ms / 1e3:.1f}" for result in self.results)
        return f"`{self.setup.options()}` | {attainments} | {waits} | {self.fewer.shortfall() if self.fewer else ''} |"


def overlaid(trace: Trace, copies: int, data: Path, overlay: int = 0) -> str:
    """The traffic of `copies` times the users. The copies share no block and no session."""
    originals = [json.loads(line) for line in gzip.decompress((data / f"{trace.file}.gz").read_bytes()).splitlines()]
    draw, rows = random.Random(1 + overlay), []
    for copy in range(copies):
        for row in originals:
            ms = row["timestamp"] + draw.randrange(trace.tick_ms) + copy * COPY_DELAYS_MS[overlay]
            moved = {"timestamp": ms, "block_size": 512, "hash_ids": [copies * block + copy for block in row["hash_ids"]]}
            moved |= {"session_id": f"{copy}:{row['session_id']}"} if "session_id" in row else {}
            rows.append(moved | {key: row[key] for key in ("input_length", "output_length")})
    return "".join(json.dumps(row) + "\n" for row in sorted(rows, key=lambda row: row["timestamp"]))


class Replays:
    """The replays of one load."""

    def __init__(self, name: str, program: Path, data: Path, folder: Path) -> None:
        self.load, self.program, self.folder = LOADS[name], program, folder
        self.traces = [folder / f"{name}-{overlay + 1}.jsonl" for overlay in range(len(COPY_DELAYS_MS))]
        # Loads with the same traffic share their reports.
        self.inputs: dict[Path, str] = {}
        for overlay, trace in enumerate(self.traces):
            text = overlaid(self.load.trace, self.load.copies, data, overlay)
            # Another search may be reading the file.
            if not trace.exists() or trace.read_text() != text:
                trace.write_text(text)
            self.inputs[trace] = hashlib.sha256(program.read_bytes() + trace.read_bytes()).hexdigest()
        self.results = functools.cache(self._results)

    def _replay(self, setup: Setup, trace: Path) -> Result:
        options = f"{self.load.options} --block-size 512 --seeds 1 --threads 1 --no-sizing --json {setup.options()}"
        for kind in ["slo", "target"] if setup.policy == "kv" else ["slo"]:
            options += f" --{kind}-ttft 10s --{kind}-tpot {self.load.tpot_ms}ms"
        report = self.folder / f"{hashlib.sha256((self.inputs[trace] + options).encode()).hexdigest()[:16]}.json"
        if not report.exists():
            done = subprocess.run([self.program, "replay", "--trace", trace, *options.split()], capture_output=True, text=True, check=False)
            if done.returncode:
                raise RuntimeError(f"`cairn replay {options}` failed:\n{done.stderr}")
            report.write_text(done.stdout)
        run = json.loads(report.read_text())["runs"][0]
        result = Result(float(run["goodput"]["request_share"]), float(run["ttft_ms"]["p99"]))
        print(f"{trace.stem}, {setup.options()}: {result.shortfall()}", file=sys.stderr)
        return result

    def _results(self, setup: Setup) -> list[Result]:
        """Up to the first overlay on which the set-up isn't enough."""
        results = []
        for trace in self.traces:
            results.append(self._replay(setup, trace))
            if results[-1].margin() < 0:
                break
        return results

    def judge(self, setup: Setup) -> Score:
        return score(self.results(setup))


def score(results: list[Result]) -> Score:
    margin = results[-1].margin()
    return ENOUGH if margin >= 0 else Score(len(results) - 1 - len(COPY_DELAYS_MS), margin)


def measure(replays: Replays, manual: str, is_wide: bool) -> tuple[Need, Need, str]:
    """The needs of Cairn and of the best rival, and the engines behind a plain balancer. A new row always gets the wide search."""
    needs, load = [], replays.load
    published = setups_in(rows_of(load, manual, SETUPS_HEAD))
    spaces = [nearby_cairns, nearby_rivals] if published and not is_wide else [cairn_setups, rival_setups]
    for space, guess in zip(spaces, published or load.guesses, strict=True):
        best, fewer = smallest(replays.judge, space, guess)
        needs.append(Need(best, replays.results(best), replays.results(fewer)[-1] if fewer else None))
    most = BALANCED_MAX * needs[0].setup.engines
    enough = (each.balancer for each in counts_in(manual) if each[:2] == (load.label, load.tpot_ms) and each.balancer_is_enough)
    balanced = smallest_balanced(replays.judge, next(enough, most), most)
    last = replays.results(balanced)[-1]
    shortfall = "" if last.margin() >= 0 else f" {TOO_FEW}: SLO attainment is {last.percent()}"
    return needs[0], needs[1], f"{balanced.engines}{shortfall} (`{balanced.policy}`, steps of {balanced.step:,})"


def table_of(page: str, head: str) -> str:
    tables: list[str] = re.findall(re.escape(head) + r"(?:\|.*\n)*", page)
    if len(tables) != 1:
        raise ValueError(f"the page needs one table that begins with:\n{head}")
    return tables[0]


def rows_of(load: Load, page: str, head: str) -> str:
    """The load's lines in the page's table with this head."""
    return "".join(line for line in table_of(page, head).splitlines(keepends=True) if line.startswith(load.first_cells()))


def setups_in(rows: str) -> list[Setup]:
    return [Setup.parse(options) for options in re.findall(r"`(--policies [^`]*)`", rows)]


def page_with(page: str, head: str, load: Load, rows: list[str]) -> str:
    """The page with the load's rows added or replaced."""
    own = "".join(f"{load.first_cells()} {row}\n" for row in rows)
    table = head + "".join(own if each == load else rows_of(each, page, head) for each in LOADS.values())
    return page.replace(table_of(page, head), table)


def counts_in(manual: str) -> list[Counts]:
    counts = []
    for load in LOADS.values():
        for row in rows_of(load, manual, COUNTS_HEAD).splitlines():
            ours, theirs, _, balanced = row.removeprefix(load.first_cells()).strip("| ").split("|")
            cairn, rival, balancer = (int(cell.split()[0]) for cell in (ours, theirs, balanced))
            counts.append(Counts(load.label, load.tpot_ms, cairn, rival, balancer, TOO_FEW not in balanced))
    return counts


def price(manual: str) -> str:
    """The highest ratio of Cairn's TTFT p99 to the rival's, on any load and overlay."""
    ratios: list[float] = []
    for rows in filter(None, (rows_of(load, manual, SETUPS_HEAD) for load in LOADS.values())):
        ours, theirs = (map(float, row.split("|")[-3].split(",")) for row in rows.splitlines())
        ratios += (our / their for our, their in zip(ours, theirs, strict=True))
    return f"{max(ratios):.1f}"


def manual_with(manual: str, load: Load, needs: tuple[Need, Need, str]) -> str:
    ours, theirs, balanced = needs
    saving = 1 - ours.setup.engines / theirs.setup.engines
    row = f"{ours.amount()} | {theirs.amount()} | {f'{100 * saving:.0f} %' if saving else 'none'} | {balanced} |"
    return page_with(page_with(manual, COUNTS_HEAD, load, [row]), SETUPS_HEAD, load, [ours.cells(), theirs.cells()])


def readme_with(readme: str, manual: str) -> str:
    """The README with the figures that follow from the manual's tables."""
    counts = counts_in(manual)
    figures = {
        PRICE: price(manual),
        # Rounded down, because the README says "at least".
        BALANCER_SAVING: str(min(100 * (each.balancer - each.cairn) // each.balancer for each in counts)),
        RIVAL_SAVING: f"{max(100 * (1 - each.cairn / each.rival) for each in counts):.0f}",
    }
    for pattern, figure in figures.items():
        readme, places = pattern.subn(figure, readme)
        if places != 1:
            raise ValueError(f"the README needs one sentence that matches {pattern.pattern}")
    return readme


def publish(manual: str) -> None:
    """Writes the manual, and all that is made from it."""
    (ROOT / MANUAL).write_text(manual)
    (ROOT / CHART).write_text(chart(counts_in(manual)))
    (ROOT / README).write_text(readme_with((ROOT / README).read_text(), manual))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, nargs="?", default=ROOT / "target/release/cairn")
    parser.add_argument("--load", action="append", choices=LOADS, help="renew only this row; repeat for more")
    parser.add_argument("--wide", action="store_true", help="also start the searches far from the published set-ups")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="rows that are measured at the same time")
    parser.add_argument("--cache", type=Path, default=ROOT / "target/headline", help="directory for traces and reports")
    parser.add_argument("--print-chat", action="store_true", help="only print one copy of the chat trace, for `cairn bench live`")
    parser.add_argument("--draw", action="store_true", help="only renew the README's chart and figures from the manual's tables")
    arguments = parser.parse_args()
    manual = ROOT / MANUAL
    if arguments.draw:
        publish(manual.read_text())
        return
    data = Path(os.environ.get("CAIRN_DATA") or parser.error("set CAIRN_DATA; `tests/fixtures/setup.sh traces` downloads the traces"))
    if arguments.print_chat:
        print(overlaid(CHAT, 1, data), end="")
        return
    arguments.cache.mkdir(parents=True, exist_ok=True)
    pool = ThreadPoolExecutor(arguments.jobs)
    try:
        replays = [Replays(name, arguments.program.resolve(), data, arguments.cache) for name in dict.fromkeys(arguments.load or LOADS)]
        jobs = {pool.submit(measure, each, manual.read_text(), arguments.wide): each.load for each in replays}
        for job in as_completed(jobs):
            needs = job.result()
            publish(manual_with(manual.read_text(), jobs[job], needs))
            print(rows_of(jobs[job], manual.read_text(), COUNTS_HEAD), end="", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)


if __name__ == "__main__":
    main()
