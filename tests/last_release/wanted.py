"""The losses against the last release that we want. Empty the list when `tests/fixtures/releases.py` gets a new release."""

from dataclasses import dataclass
from enum import Enum
from typing import assert_never

from difference import AS_IN_ONE_CLASS, JOB, SAFER, Difference

SMALL_LOSS_KEPT_MIN = 0.8
JOB_KEPT_MIN = 0.25


class Ground(Enum):
    """The only grounds on which a loss is wanted. Each is a bound on what the comparison has measured, which no entry can change."""

    SAFETY = "the new program is safer"
    SMALL = "the loss is at most a fifth"
    HIGHER_CLASS = "a higher class gains, and a batch job keeps a quarter"
    PRIVILEGE = "classes lose a privilege, and the sender is no worse off than with the old program in one class"

    def holds_for(self, difference: Difference) -> bool:
        match self:
            case Ground.SAFETY:
                return SAFER in difference.facts
            case Ground.SMALL:
                return (difference.kept or 0) >= SMALL_LOSS_KEPT_MIN
            case Ground.HIGHER_CLASS:
                return JOB in difference.facts and (difference.kept_next_to_gain or 0) >= JOB_KEPT_MIN
            case Ground.PRIVILEGE:
                return AS_IN_ONE_CLASS in difference.facts
            case _:
                assert_never(self)


@dataclass(frozen=True)
class Wanted:
    # The version of the old program.
    against: str
    # The entry covers a difference of this kind that has all these facts, if the ground holds. A report has the facts in brackets.
    kind: str
    facts: tuple[str, ...]
    ground: Ground
    reason: str
    # Words with which CHANGELOG.md tells users of the difference.
    changelog: str

    def covers(self, difference: Difference) -> bool:
        return difference.has(self.kind, *self.facts) and self.ground.holds_for(difference)


WANTED: tuple[Wanted, ...] = (
    Wanted(
        against="0.11.0",
        kind="latency",
        facts=("no TPOT SLO",),
        ground=Ground.PRIVILEGE,
        reason="The pause of every lower class sped responses up, but made many users of a busy class late.",
        changelog="Only a batch job pauses its prefills",
    ),
)
