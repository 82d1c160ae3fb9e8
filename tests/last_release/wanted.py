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
        against="0.9.0",
        kind="locked out",
        facts=("removed", "no tenant is left"),
        reason="Deleting a tenant must revoke its keys, also if no other tenant is left.",
        changelog="the key of the last deleted tenant",
    ),
    Wanted(
        against="0.9.0",
        kind="locked out",
        facts=("removed", "token file"),
        reason="Removing a token must revoke it, also if the rest of its file is invalid.",
        changelog="A removed token or tier password stayed valid",
    ),
    Wanted(
        against="0.9.0",
        kind="locked out",
        facts=("listed", "only the old router wavered"),
        reason="A line that admitted nobody must not become a key when another line is removed.",
        changelog="Revoking a key could turn a label",
    ),
    Wanted(
        against="0.9.0",
        kind="gets in",
        facts=("listed", "own door", "only the old router wavered"),
        reason="A line that admitted clients must not lock them out when another line is added.",
        changelog="a new key no longer locks out a weak old one",
    ),
    Wanted(
        against="0.9.0",
        kind="gets in",
        facts=("entitled", "strong key"),
        reason="A key that nobody can guess must not be rejected for its variable's name, or for a word in it.",
        changelog="Secrets that nobody can guess work again",
    ),
    Wanted(
        against="0.9.0",
        kind="gets in",
        facts=("listed", "own door", "another service's secret", "read without another key"),
        reason="In a file without another key, only the variable's name tells such a secret from a key.",
        changelog="It now admits clients if the file has no other key",
    ),
    Wanted(
        against="0.9.0",
        kind="throughput",
        facts=("next to a batch job", "too small to divide", "meets its SLOs", "keeps a quarter of its throughput", "a job gains"),
        reason="The job shares a pool that has no engine to lend. The others' responses end later, so a burst takes longer.",
        changelog="a burst of them can lose up to three quarters of its throughput",
    ),
    Wanted(
        against="0.9.0",
        kind="latency",
        facts=("next to a batch job", "too small to divide", "no SLO", "at most ten times the latency", "a job gains"),
        reason="The job shares a pool that has no engine to lend, and no SLO says how long the others' responses may take.",
        changelog="Only their SLOs limit their latency",
    ),
    Wanted(
        against="0.9.0",
        kind="latency",
        facts=("batch job", "too small to divide", "at most three times the latency", "all jobs together have half the latency"),
        reason="A job's responses were fast because a trickle had stopped the other job. They now share their steps with its prefills.",
        changelog="A second job with long responses can take three times as long",
    ),
    Wanted(
        against="0.9.0",
        kind="SLO attainment",
        facts=(
            "next to a batch job",
            "too small to divide",
            "nine tenths of all requests meet their SLOs",
            "loses at most 15 points",
            "a job gains",
        ),
        reason="A job shares such a pool until 7 % of the others are late. The late ones are mostly those with the longest prompts.",
        changelog="is shared while the other requests are light and meet their SLOs",
    ),
    Wanted(
        against="0.9.0",
        kind="SLO attainment",
        facts=("next to a batch job", "overload", "loses at most 8 points", "a job of short prompts ends sooner"),
        reason="Such a job gets 1 % of an overloaded pool instead of nothing. `docs/limits.md` states the price.",
        changelog="A small batch job of short prompts no longer starves",
    ),
    *(
        Wanted(
            against="0.9.0",
            kind=kind,
            facts=("only on a busy link",),
            reason="The old simulator ran an engine's loads from shared tiers side by side, each at full speed. They now share one link.",
            changelog="Replay's engines now load as real ones do",
        )
        for kind in ("SLO attainment", "throughput", "latency", "rejections")
    ),
    *(
        Wanted(against="0.9.0", kind=kind, facts=facts, reason=reason, changelog="One long response no longer gets short requests rejected")
        for kind in ("throughput", "rejections")
        for facts, reason in (
            (("overload", "only at the start"), "Only near misses tell an overload from a short queue, and they cost some responses."),
            (
                ("overload", "needs more than an equal share", "others gain as many"),
                "A heavy sender loses the slots that it got because its long responses shortened the others' waits.",
            ),
        )
    ),
)
