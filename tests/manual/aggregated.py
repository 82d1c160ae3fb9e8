"""Measures the engines that the headline's loads need without P/D disaggregation, and writes the README's table of them.

The method, the replays and the plain balancer's counts are those of `headline.py`. CAIRN_DATA names the directory of the public traces."""

import argparse
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fleet_search import DEFAULT_STEP, HASHING_POLICIES, POLICIES, Judge, Setup, best_of, best_step, smallest
from headline import MANUAL, README, ROOT, Load, Replays, counts_in, rows_of, table_of

HEAD = "| load and engines | TPOT SLO | Cairn | best rival | plain balancer |\n|---|---|---|---|---|\n"
NAMES = ["chat", "agents"]
# The guess if the README lacks a row.
USUAL_ENGINES = 14


def every_policy(judge: Judge, seed: Setup) -> Iterator[Setup]:
    """Races the policies with one router and the seed's best step. The winner gets its own best step, and a second router."""
    [seed] = best_step(judge, seed)
    yield seed
    best = best_of(judge, (seed._replace(policy=policy, routers=1) for policy in POLICIES + HASHING_POLICIES))
    [best] = best_step(judge, best)
    yield best
    yield best._replace(routers=2)


def balancer_cell(load: Load, manual: str) -> str:
    [counts] = (each for each in counts_in(manual) if each[:2] == (load.label, load.tpot_ms))
    return str(counts.balancer) if counts.balancer_is_enough else f"more than {counts.balancer}"


def row_of(replays: Replays, readme: str, manual: str) -> str:
    load = replays.load
    published = re.findall(r"(\d+) \(steps of (\d+)\)", rows_of(load, readme, HEAD).replace(",", ""))
    guesses = published or [(USUAL_ENGINES, DEFAULT_STEP)] * 2
    cells = []
    for (policy, routers, space), (engines, step) in zip([("kv", 2, best_step), (POLICIES[0], 1, every_policy)], guesses, strict=True):
        best, _ = smallest(replays.judge, space, Setup(policy, routers, int(engines), step=int(step)))
        cells.append(f"{best.engines} (steps of {best.step:,})")
    return f"{load.first_cells()} {' | '.join(cells)} | {balancer_cell(load, manual)} |\n"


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
