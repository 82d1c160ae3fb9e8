"""Measures the engines that the headline's loads need without P/D disaggregation, and writes the README's table of them.

The method, the replays and the plain balancer's counts are those of `headline.py`. CAIRN_DATA names the directory of the public traces."""

import argparse
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fleet_search import HASHING_POLICIES, POLICIES, Judge, Setup, best_of, smallest
from headline import MANUAL, README, ROOT, Load, Replays, counts_in, rows_of, table_of

HEAD = "| load and engines | TPOT SLO | Cairn | best rival | plain balancer |\n|---|---|---|---|---|\n"
NAMES = ["chat", "agents"]
# The guess if the README lacks a row.
USUAL_ENGINES = 14


def only(_: Judge, seed: Setup) -> Iterator[Setup]:
    yield seed


def every_policy(judge: Judge, seed: Setup) -> Iterator[Setup]:
    """Races the policies with one router, and gives the best one a second router."""
    yield seed
    best = best_of(judge, (seed._replace(policy=policy, routers=1) for policy in POLICIES + HASHING_POLICIES))
    yield best
    yield best._replace(routers=2)


def balancer_cell(load: Load, manual: str) -> str:
    [counts] = (each for each in counts_in(manual) if each[:2] == (load.label, load.tpot_ms))
    return str(counts.balancer) if counts.balancer_is_enough else f"more than {counts.balancer}"


def row_of(replays: Replays, readme: str, manual: str) -> str:
    load = replays.load
    cells = rows_of(load, readme, HEAD).removeprefix(load.first_cells()).split("|")[:2]
    guesses = [int(cell) for cell in cells] if len(cells) == 2 else [USUAL_ENGINES] * 2
    ours, _ = smallest(replays.judge, only, Setup("kv", 2, guesses[0]))
    theirs, _ = smallest(replays.judge, every_policy, Setup(POLICIES[0], 1, guesses[1]))
    return f"{load.first_cells()} {ours.engines} | {theirs.engines} | {balancer_cell(load, manual)} |\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, nargs="?", default=ROOT / "target/release/cairn")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="rows that are measured at the same time")
    parser.add_argument("--cache", type=Path, default=ROOT / "target/headline", help="directory for traces and reports")
    arguments = parser.parse_args()
    data = Path(os.environ.get("CAIRN_DATA") or parser.error("set CAIRN_DATA; `tests/fixtures/setup.sh traces` downloads the traces"))
    arguments.cache.mkdir(parents=True, exist_ok=True)
    replays = [Replays(name, arguments.program.resolve(), data, arguments.cache) for name in NAMES]
    readme, manual = (ROOT / README).read_text(), (ROOT / MANUAL).read_text()
    with ThreadPoolExecutor(arguments.jobs) as pool:
        table = HEAD + "".join(pool.map(lambda each: row_of(each, readme, manual), replays))
    readme = (ROOT / README).read_text()
    (ROOT / README).write_text(readme.replace(table_of(readme, HEAD), table))
    print(table, end="")


if __name__ == "__main__":
    main()
