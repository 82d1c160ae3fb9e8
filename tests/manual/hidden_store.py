"""Measures what it is worth that routers know a shared store's blocks, and writes the table into docs/replay-results.md.

Replays are cached for each build of the program, so an interrupted run continues. CAIRN_DATA names the directory of the public traces."""

import argparse
import hashlib
import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

from headline import AGENTS, COPY_DELAYS_MS, MANUAL, ROOT, overlaid, table_of

HEAD = "| engines | CPU tier | TPOT SLO | store | indexed | inferred | hidden | error of inferred hits |\n" + "|---" * 8 + "|\n"
PROFILE = "llama-70b-fp8-4xh100"
CPU_TOKENS = 4_000_000
# Such a store never evicts.
ALL_TOKENS = 1_000_000_000


class Fleet(NamedTuple):
    prefill: int
    # The decode engines, or the aggregated ones.
    others: int
    has_tier: bool
    tpot_ms: int = 50
    store_gb_s: int = 20
    store_tokens: int = ALL_TOKENS
    copies: int = 5

    def options(self) -> str:
        engines = f"--prefill {self.prefill} --decode {self.others}" if self.prefill else f"--engines {self.others}"
        slos = " ".join(f"--{kind}-ttft 10s --{kind}-tpot {self.tpot_ms}ms" for kind in ("slo", "target"))
        return f"{engines} --routers 2 --cpu-tokens {CPU_TOKENS * self.has_tier} --shared-tokens {self.store_tokens} {slos}"

    def first_cells(self) -> str:
        engines = f"{self.prefill}P + {self.others}D" if self.prefill else str(self.others)
        load = "" if self.copies == Fleet._field_defaults["copies"] else ", small load"
        size = "" if self.store_tokens == ALL_TOKENS else f", {self.store_tokens / 1e6:g} M tokens"
        return f"| {engines}{load} | {'yes' if self.has_tier else 'no'} | {self.tpot_ms} ms | {self.store_gb_s} GB/s{size} |"


SMALL = Fleet(0, 4, has_tier=False, copies=2)
FLEETS = [
    *(Fleet(*roles, has_tier=True) for roles in [(4, 5), (4, 4), (3, 4), (0, 9)]),
    Fleet(4, 5, has_tier=True, tpot_ms=25),
    Fleet(4, 5, has_tier=False),
    *(SMALL._replace(store_tokens=tokens) for tokens in (ALL_TOKENS, 12_000_000, 6_000_000, 2_000_000, 200_000)),
    SMALL._replace(store_gb_s=1),
]


class Replays:
    def __init__(self, program: Path, data: Path, folder: Path) -> None:
        self.program, self.folder = program, folder
        self.build = hashlib.sha256(program.read_bytes()).hexdigest()
        for copies in {fleet.copies for fleet in FLEETS}:
            for overlay in range(len(COPY_DELAYS_MS)):
                (folder / f"agents-{copies}-{overlay + 1}.jsonl").write_text(overlaid(AGENTS, copies, data, overlay))
        [profile] = [each for each in self.replay("--list-profiles")["profiles"] if each["name"] == PROFILE]
        for speed in {fleet.store_gb_s for fleet in FLEETS}:
            own = {"tokens": profile["capacity_tokens"], "shared_load_token_s": profile["kv_bytes_per_token"] / (speed * 1e9)}
            (folder / f"store-{speed}.json").write_text(json.dumps(profile["timing"] | own))

    def replay(self, options: str) -> Any:
        report = self.folder / f"{hashlib.sha256((self.build + options).encode()).hexdigest()[:16]}.json"
        if not report.exists():
            command = [str(self.program), "replay", "--json", *options.split()]
            done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
            if done.returncode:
                raise RuntimeError(f"`cairn replay {options}` failed:\n{done.stderr}")
            report.write_text(done.stdout)
        return json.loads(report.read_text())

    def runs(self, fleet: Fleet, view: str) -> list[Any]:
        """The runs on all overlays. Small loads vary more, so they get more seeds."""
        seeds = 4 if fleet.copies == SMALL.copies else 1
        options = f"--timing store-{fleet.store_gb_s}.json --block-size 512 --policies kv --seeds {seeds} --threads 1 --no-sizing"
        traces = (f"agents-{fleet.copies}-{overlay + 1}.jsonl" for overlay in range(len(COPY_DELAYS_MS)))
        return [run for trace in traces for run in self.replay(f"--trace {trace} {options} {fleet.options()} --shared-view {view}")["runs"]]

    def row(self, fleet: Fleet) -> str:
        indexed, inferred, hidden = (self.runs(fleet, view) for view in ("indexed", "inferred", "hidden"))
        cells = " | ".join(f"{100 * mean(run['goodput']['request_share'] for run in arm):.1f} %" for arm in (indexed, inferred, hidden))
        error = mean(run["predicted_hit"] - run["hit"] for run in inferred)
        row = f"{fleet.first_cells()} {cells} | {100 * error:z.1f} % |\n".replace(" -", " −")
        print(row, end="", flush=True)
        return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, nargs="?", default=ROOT / "target/release/cairn")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="rows that are measured at the same time")
    parser.add_argument("--cache", type=Path, default=ROOT / "target/hidden-store", help="directory for traces and reports")
    arguments = parser.parse_args()
    data = Path(os.environ.get("CAIRN_DATA") or parser.error("set CAIRN_DATA; `tests/fixtures/setup.sh traces` downloads the traces"))
    arguments.cache.mkdir(parents=True, exist_ok=True)
    replays = Replays(arguments.program.resolve(), data, arguments.cache)
    with ThreadPoolExecutor(arguments.jobs) as pool:
        table = HEAD + "".join(pool.map(replays.row, FLEETS))
    page = (ROOT / MANUAL).read_text()
    (ROOT / MANUAL).write_text(page.replace(table_of(page, HEAD), table))


if __name__ == "__main__":
    main()
