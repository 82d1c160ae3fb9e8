"""Tries seeds of an input, and keeps the differences that recur and that nobody wants."""

import itertools
import os
import runpy
import shutil
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

import admission
import applications
import live_fleets
import replays
import starts
import timeouts
from difference import Case, Difference, Programs
from testkit import ROOT
from wanted import WANTED, Wanted

RELEASES: tuple[str, ...] = runpy.run_path(str(ROOT / "tests/fixtures/releases.py"))["RELEASES"]
# Seeds that have found a fault.
FOUND_REPLAYS = 491709771, 420035707, 420036205, 405839, 746641, 746960, 747577, 2000746
FOUND_KEYS = 395912353, 327500448, 327500509, 327500517, 327500598
# Each engine family and gateway. A load of agents takes a minute for each variant, so only searches have it.
APPLICATIONS = 0, 1, 2, 3, 5, 6, 11


@dataclass(frozen=True)
class Input:
    """A kind of generated input."""

    name: str
    compare: Callable[[Programs, Case], list[Difference]]
    # A suspect is reported if it recurs in this number of further variants. It may be absent from `misses_max` of them.
    repeats: int
    misses_max: int
    # The number of seeds that run at the same time.
    jobs: int
    # The seeds of CI, and the share of a search's time.
    fixed_seeds: Sequence[int]
    time_share: float


INPUTS = {
    each.name: each
    for each in (
        # Near a tipping point, such as the loan of an engine, any change of routing wins some variants and loses others. A loss in a third
        # of the variants recurs 6 times in 8 with a chance of 2 %, and a loss in nine tenths of them with a chance of 96 %.
        Input("replays", replays.compare, repeats=6, misses_max=2, jobs=2, fixed_seeds=(*range(40), *FOUND_REPLAYS), time_share=0.3),
        Input("admission", admission.compare, repeats=2, misses_max=0, jobs=4, fixed_seeds=(*range(40), *FOUND_KEYS), time_share=0.1),
        Input("starts", starts.compare, repeats=1, misses_max=0, jobs=2, fixed_seeds=range(16), time_share=0.05),
        Input("live-fleets", live_fleets.compare, repeats=3, misses_max=0, jobs=3, fixed_seeds=range(3), time_share=0.1),
        # Seeds 16 and 43 have short responses next to another tenant's long ones. In 261 and 672, many fairness ids overload the engine.
        Input("timeouts", timeouts.compare, repeats=3, misses_max=0, jobs=8, fixed_seeds=(*range(4), 16, 43, 261, 672), time_share=0.15),
        Input("applications", applications.compare, repeats=3, misses_max=0, jobs=7, fixed_seeds=APPLICATIONS, time_share=0.3),
    )
}


@dataclass(frozen=True)
class Outcome:
    """The result of one seed."""

    input: str
    seed: int
    worse: list[Difference]
    # The number of differences that are in `wanted.py`, and of those that didn't recur.
    wanted: int
    dismissed: int

    def report(self, programs: Programs) -> str:
        lines = [f"WORSE {self.input}, seed {self.seed}"]
        lines += [f"  {each.kind}: {each.subject}: {each.detail} [{', '.join(sorted(each.facts))}]" for each in self.worse]
        lines.append(f"  repeat: tests/last_release/compare.sh {self.input} --seed {self.seed} --new {programs.new} --old {programs.old}")
        return "\n".join(lines)


def release(commit: str = RELEASES[-1]) -> Path | None:
    """The program of a release, if CAIRN_RELEASES has it."""
    folder = os.environ.get("CAIRN_RELEASES")
    program = Path(folder or "", f"cairn-{commit}").resolve()
    return program if folder and program.exists() else None


def until(deadline: float, first_seed: int) -> Iterator[int]:
    """At least one seed, and further ones until this value of `time.monotonic`."""
    yield first_seed
    yield from itertools.takewhile(lambda _: time.monotonic() < deadline, itertools.count(first_seed + 1))


class Search:
    def __init__(self, programs: Programs, wanted: Sequence[Wanted] = WANTED, keep: Path | None = None) -> None:
        """`keep` is a folder for the files of each seed that is worse."""
        version = programs.old_version()
        self._programs = programs
        self._wanted = [each for each in wanted if each.against == version]
        self._keep = keep

    def run(self, source: Input, seeds: Iterable[int]) -> Iterator[Outcome]:
        """Takes the next seed only when a job is free."""
        seeds = iter(seeds)
        with ThreadPoolExecutor(source.jobs) as pool:
            running: set[Future[Outcome]] = set()
            while True:
                running |= {pool.submit(self._try, source, seed) for seed in itertools.islice(seeds, source.jobs - len(running))}
                if not running:
                    return
                done, running = wait(running, return_when=FIRST_COMPLETED)
                yield from (each.result() for each in done)

    def _try(self, source: Input, seed: int) -> Outcome:
        with tempfile.TemporaryDirectory(prefix="cairn-last-release-") as name:
            folder = Path(name)
            suspects, wanted = self._unwanted(source, Case(seed, 0, folder / "variant-0"))
            worse = [each for each in suspects.values() if each.is_certain]
            misses = {key: 0 for key, each in suspects.items() if not each.is_certain}
            first_count = len(misses)
            variant = 0
            while any(variant - missed < source.repeats for missed in misses.values()):
                variant += 1
                found, _ = self._unwanted(source, Case(seed, variant, folder / f"variant-{variant}"))
                worse += [each for each in found.values() if each.is_certain]
                misses = {key: missed + (key not in found) for key, missed in misses.items()}
                misses = {key: missed for key, missed in misses.items() if missed <= source.misses_max}
            worse += [suspects[key] for key in misses]
            if worse and self._keep:
                shutil.copytree(folder, self._keep / f"{source.name}-{seed}", dirs_exist_ok=True)
        return Outcome(source.name, seed, worse, wanted, first_count - len(misses))

    def _unwanted(self, source: Input, case: Case) -> tuple[dict[tuple[str, str], Difference], int]:
        """The first unwanted difference of each kind and subject, and the number of wanted ones."""
        case.folder.mkdir()
        try:
            differences = source.compare(self._programs, case)
        except Exception:
            # The report then has the seed, and the other seeds still run.
            differences = [Difference("failure", f"variant {case.variant}", traceback.format_exc(), is_certain=True)]
        unwanted: dict[tuple[str, str], Difference] = {}
        wanted = set()
        for difference in differences:
            if any(each.covers(difference) for each in self._wanted):
                wanted.add((difference.kind, difference.subject))
            else:
                unwanted.setdefault((difference.kind, difference.subject), difference)
        return unwanted, len(wanted)
