"""What a comparison of two programs takes and finds."""

import subprocess
from dataclasses import dataclass
from pathlib import Path

from testkit import HANG_SECONDS

# The fact that the new program keeps out somebody who has no right to get in, or rejects a file that protects nothing.
SAFER = "safer"
# The fact that the subject has a negative class and no SLOs, and that other senders don't.
JOB = "batch job"
# The fact that the subject loses nothing compared with the old program if that has all classes from 0 on as one class.
AS_IN_ONE_CLASS = "no worse than in one class"


@dataclass(frozen=True)
class Programs:
    new: Path
    old: Path

    def old_version(self) -> str:
        return subprocess.check_output([self.old, "--version"], text=True, timeout=HANG_SECONDS).split()[1]


@dataclass(frozen=True)
class Case:
    """One generated input. The seed decides its shape, and the variant its details, such as arrival times or the characters of a key."""

    seed: int
    variant: int
    # An empty folder for the input's files. `input.txt` describes the input.
    folder: Path


@dataclass(frozen=True)
class Difference:
    """One way in which the new program is worse."""

    # What is worse, such as `throughput`.
    kind: str
    # For whom it is worse. All variants of a seed use the same name.
    subject: str
    # The results of both programs.
    detail: str
    # Facts about the input and the results. `wanted.py` selects by them.
    facts: frozenset[str] = frozenset()
    # Whether chance can't be the cause, as with a crash. Such a difference needn't recur.
    is_certain: bool = False
    # The share of the old result that the subject keeps. `None` if the result is only yes or no.
    kept: float | None = None
    # The share of its rate that the subject keeps while a higher class is active. `None` unless a higher class gains.
    kept_next_to_gain: float | None = None

    def has(self, kind: str, *facts: str) -> bool:
        return self.kind == kind and self.facts >= set(facts)


@dataclass(frozen=True)
class Loss:
    """A measured result that is clearly worse. The fields are those of `Difference`."""

    kind: str
    detail: str
    kept: float

    def of(self, subject: str, facts: frozenset[str]) -> Difference:
        return Difference(self.kind, subject, self.detail, facts, kept=self.kept)


def facts_of(*always: str, when: dict[str, object]) -> frozenset[str]:
    """The facts in `always`, and those in `when` whose condition holds."""
    return frozenset([*always, *(fact for fact, holds in when.items() if holds)])
