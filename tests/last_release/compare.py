"""Gives the same generated inputs to two programs, and lists where the new one is worse. The status is 1 if it is.

Without options, each input gets the fixed seeds of CI.
"""

import argparse
import random
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import conftest  # noqa: F401 (It drops the caller's variables, as for tests.)
import pytest
from difference import Programs
from search import INPUTS, RELEASES, Input, Search, release, until
from testkit import cairn_binary

# Searches begin above the fixed seeds.
NEW_SEEDS = range(10**6, 10**9)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/last_release/compare.sh", description=__doc__)
    parser.add_argument("inputs", nargs="*", metavar="INPUT", help=f"{', '.join(INPUTS)}; default: all")
    parser.add_argument("--new", type=Path, metavar="PROGRAM", help="default: CAIRN_BIN, or the build with the profile `quick`")
    parser.add_argument("--old", type=Path, metavar="PROGRAM", help="default: the last release in CAIRN_RELEASES")
    parser.add_argument("--seconds", type=float, help="begin further seeds for this time in total, from --seed or a random one")
    parser.add_argument("--seed", type=int, help="only this seed; with --seconds, the first one")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the inputs and logs of each seed that is worse")
    options = parser.parse_args()
    if unknown := set(options.inputs) - set(INPUTS):
        parser.error(f"there is no input {', '.join(sorted(unknown))}; choose from {', '.join(INPUTS)}")
    for program in filter(None, (options.new, options.old)):
        if not program.is_file():
            parser.error(f"the program {program} doesn't exist")
    return options


def seeds_of(source: Input, sources: list[Input], options: argparse.Namespace) -> Iterable[int]:
    if options.seconds is None:
        return source.fixed_seeds if options.seed is None else [options.seed]
    seconds = options.seconds * source.time_share / sum(each.time_share for each in sources)
    first = random.choice(NEW_SEEDS) if options.seed is None else options.seed
    print(f"{source.name}: seeds from {first}, for {seconds:.0f} s", flush=True)
    return until(time.monotonic() + seconds, first)


def main() -> int:
    options = parse()
    old = options.old or release()
    if not old:
        sys.exit(
            f"nothing was compared, because CAIRN_RELEASES lacks the last release, cairn-{RELEASES[-1]}; "
            "run `export $(tests/fixtures/setup.sh releases)`, or give --old"
        )
    try:
        programs = Programs((options.new or cairn_binary()).resolve(), old.resolve())
    except pytest.fail.Exception as error:
        sys.exit(str(error))
    search = Search(programs, keep=options.keep)
    sources = [INPUTS[name] for name in options.inputs or INPUTS]
    status = 0
    for source in sources:
        outcomes = []
        for outcome in search.run(source, seeds_of(source, sources, options)):
            outcomes.append(outcome)
            if outcome.worse:
                print(outcome.report(programs), flush=True)
                status = 1
        print(
            f"{source.name}: {sum(bool(each.worse) for each in outcomes)} of {len(outcomes)} seeds are worse; "
            f"{sum(each.wanted for each in outcomes)} differences are wanted, and {sum(each.dismissed for each in outcomes)} didn't recur",
            flush=True,
        )
    return status


if __name__ == "__main__":
    try:
        sys.exit(main())
    except pytest.skip.Exception as error:
        sys.exit(f"not all inputs were compared, because {error}; run `cargo xtask verify install`")
