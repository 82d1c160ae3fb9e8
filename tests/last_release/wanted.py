"""The differences from the last release that we want. Empty this list when `tests/fixtures/releases.py` gets a new release."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Wanted:
    # The version of the old program.
    against: str
    # The entry covers each difference of this kind that has all these facts. A report has the facts in brackets.
    kind: str
    facts: tuple[str, ...]
    reason: str
    # Words with which CHANGELOG.md tells users of the difference.
    changelog: str


WANTED: tuple[Wanted, ...] = ()
