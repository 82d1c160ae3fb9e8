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


WANTED: tuple[Wanted, ...] = (
    Wanted(
        against="0.10.0",
        kind="locked out",
        facts=("no secret by the grammar",),
        reason="A label, a short text or another service's secret must admit nobody, and no program can tell them from such a key.",
        changelog="Any other line admits nobody",
    ),
    Wanted(
        against="0.10.0",
        kind="no start",
        facts=("the token file has no secret by the grammar",),
        reason="A role that no operator can reach must say so at its start.",
        changelog="A role doesn't start if a token file has no secret",
    ),
    Wanted(
        against="0.10.0",
        kind="gets in",
        facts=("listed", "own door", "a secret by the grammar"),
        reason="The meaning of a line must depend neither on its words nor on other lines.",
        changelog="Each line that follows this rule admits clients",
    ),
    Wanted(
        against="0.10.0",
        kind="locked out",
        facts=("operator paths", "no operators' token", "the API needs a key"),
        reason="Behind a proxy, every client comes from loopback.",
        changelog="loopback clients are no longer operators",
    ),
    Wanted(
        against="0.10.0",
        kind="locked out",
        facts=("API", "the old router needs no key", "engine key"),
        reason="Engines check their key only at some paths.",
        changelog="admits only clients that send one of the engines' keys",
    ),
    Wanted(
        against="0.10.0",
        kind="locked out",
        facts=("API", "the old router needs no key", "has had tenants"),
        reason="Deleting the last tenant must not open the router to everybody.",
        changelog="A router that has had tenants stays closed",
    ),
)
