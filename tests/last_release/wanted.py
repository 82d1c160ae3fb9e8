"""The losses against the last release that we want. Empty the list when `tests/fixtures/releases.py` gets a new release."""

from dataclasses import dataclass
from enum import Enum
from typing import assert_never

from difference import SAFER, Difference

SMALL_LOSS_KEPT_MIN = 0.8
LOWER_CLASS_KEPT_MIN = 0.25


class Ground(Enum):
    """The only grounds on which a loss is wanted. Each is a bound on what the comparison has measured, which no entry can change."""

    SAFETY = "the new program is safer"
    SMALL = "the loss is at most a fifth"
    HIGHER_CLASS = "a higher class gains, and the lower one keeps a quarter"

    def holds_for(self, difference: Difference) -> bool:
        match self:
            case Ground.SAFETY:
                return SAFER in difference.facts
            case Ground.SMALL:
                return (difference.kept or 0) >= SMALL_LOSS_KEPT_MIN
            case Ground.HIGHER_CLASS:
                return (difference.kept_next_to_gain or 0) >= LOWER_CLASS_KEPT_MIN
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
        against="0.10.0",
        kind="locked out",
        facts=("no secret by the grammar",),
        ground=Ground.SAFETY,
        reason="A label, a short text or another service's secret must admit nobody, and no program can tell them from such a key.",
        changelog="Any other line admits nobody",
    ),
    Wanted(
        against="0.10.0",
        kind="no start",
        facts=("the token file has no secret by the grammar",),
        ground=Ground.SAFETY,
        reason="A role that no operator can reach must say so at its start.",
        changelog="A role doesn't start if a token file has no secret",
    ),
    Wanted(
        against="0.10.0",
        kind="locked out",
        facts=("operator paths", "no operators' token", "the API needs a key"),
        ground=Ground.SAFETY,
        reason="Behind a proxy, every client comes from loopback.",
        changelog="loopback clients are no longer operators",
    ),
    Wanted(
        against="0.10.0",
        kind="locked out",
        facts=("API", "the old router needs no key", "engine key"),
        ground=Ground.SAFETY,
        reason="Engines check their key only at some paths.",
        changelog="admits only clients that send one of the engines' keys",
    ),
    Wanted(
        against="0.10.0",
        kind="locked out",
        facts=("API", "the old router needs no key", "has had tenants"),
        ground=Ground.SAFETY,
        reason="Deleting the last tenant must not open the router to everybody.",
        changelog="A router that has had tenants stays closed",
    ),
    *(
        Wanted(
            against="0.10.0",
            kind=kind,
            facts=("lower class", "no TPOT SLO"),
            ground=Ground.HIGHER_CLASS,
            reason="A lower class pauses its prefills, so that a higher class's tokens don't each wait for one.",
            changelog="A lower class can lose half of its prefill throughput",
        )
        for kind in ("throughput", "latency")
    ),
)
