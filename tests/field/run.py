#!/usr/bin/env python3
"""Runs scenarios of real fleets: each starts the program in front of engines, and checks what a client gets.

CAIRN_BIN           the program under test; by default target/quick/cairn
CAIRN_PREVIOUS_BIN  the first release (4ebd320). Each scenario is about a fault that it has, so all must fail with it

Arguments select the scenarios whose name contains one of them.
"""

from __future__ import annotations

import os
import pathlib
import subprocess
import sys
import time

import scenarios  # noqa: F401  registers the scenarios
from scenario import ALL, Scenario
from schedule import Outcome, Run, run_all

ROOT = pathlib.Path(__file__).resolve().parents[2]
DETAIL_WIDTH = 110


def program() -> pathlib.Path:
    """The program under test."""
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target")
    path = pathlib.Path(os.environ.get("CAIRN_BIN") or target / "quick" / "cairn")
    if not path.exists():
        sys.exit(f"{path} is missing: build it with cargo build --profile quick, or set CAIRN_BIN")
    return path.resolve()


def first_release() -> pathlib.Path | None:
    """The release that has the faults. Says so if it isn't there."""
    given = os.environ.get("CAIRN_PREVIOUS_BIN")
    if not given:
        print("SKIPPED: the first release: set CAIRN_PREVIOUS_BIN to its program")
        return None
    path = pathlib.Path(given).resolve()
    commands = subprocess.run([path, "--help"], capture_output=True, text=True, check=True).stdout
    if "doctor" in commands:
        print("SKIPPED: the first release: CAIRN_PREVIOUS_BIN is a later one, in which the faults are corrected")
        return None
    return path


def print_table(selected: list[Scenario], today: list[Outcome], first: list[Outcome]) -> None:
    """One line for each scenario, with what went wrong in the first release. Surprises are explained in full."""
    width = max(len(each.name) for each in selected)
    print(f"{'scenario':<{width}}  {'today':<13}  first release")
    for at, each in enumerate(selected):
        before = f"{first[at].word}: {first[at].detail}" if first else "-"
        now = f"{today[at].word} {today[at].seconds:4.1f} s"
        print(f"{each.name:<{width}}  {now:<13}  {' '.join(before.split())[:DETAIL_WIDTH]}")
        for outcome in (today[at], *first[at : at + 1]):
            if outcome.is_surprise:
                print(f"    {outcome.program} {outcome.word}: {outcome.detail}")


def main() -> None:
    selected = [each for each in ALL if len(sys.argv) == 1 or any(word in each.name for word in sys.argv[1:])]
    if not selected:
        sys.exit("no scenario has such a name")
    today, first = program(), first_release()
    runs = [Run(each, "today's program", today, today, right="passed") for each in selected]
    if first:
        runs += [Run(each, "the first release", first, today, right="failed") for each in selected]
    started = time.monotonic()
    outcomes = run_all(runs)
    print_table(selected, outcomes[: len(selected)], outcomes[len(selected) :])
    wrong = sum(outcome.is_surprise for outcome in outcomes)
    print(f"{len(runs) - wrong} passed, {wrong} failed in {time.monotonic() - started:.0f} s")
    sys.exit(1 if wrong else 0)


if __name__ == "__main__":
    main()
