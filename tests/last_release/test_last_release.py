"""Today's program is no worse than the last release, and the comparison can tell."""

import dataclasses
import re
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import admission
import pytest
import replays
import timeouts
from difference import Case, Difference, Programs
from key_edits import OPERATORS, Setup
from key_lines import Line, secret_in
from replays import Results, losses
from search import INPUTS, RELEASES, Search, release, until
from testkit import ROOT, cairn_binary
from wanted import WANTED, Wanted

RELEASE_0_8, RELEASE_0_9 = "ce55e4b", "9235507"
KEY = "4f9c2b7a1d3e5f60a8b1c7d2e9f30516"
WAVERED = "only the new router wavered"
# The regressions of 0.9.0, each as the kind and the facts of a difference from 0.8.0.
REGRESSIONS = {
    "replays": [("throughput", "batch job", "the others are trickles", "one engine decodes")],
    "admission": [
        ("locked out", "weak key", "listed", WAVERED),
        ("an edit lets in", WAVERED),
        ("locked out", "random key", "in an unusual variable"),
        ("locked out", "random key with a word", "plain"),
        ("gets in", "removed", "no tenant is left"),
        ("no start",),
    ],
    "live-fleets": [("finding", "revision_worse")],
    "timeouts": [("rejections", "another tenant has longer responses", "the old router served nine tenths")],
}
# These inputs mostly wait, so they run at the same time.
WAITING = "live-fleets", "timeouts"
each_group = pytest.mark.parametrize("names", [*((name,) for name in INPUTS if name not in WAITING), WAITING], ids="+".join)


def released(commit):
    return release(commit) or pytest.skip(f"nothing is compared: set CAIRN_RELEASES to a directory with the program cairn-{commit}")


def assert_not_worse(programs, names):
    def outcomes_of(name):
        return list(Search(programs).run(INPUTS[name], INPUTS[name].fixed_seeds))

    with ThreadPoolExecutor(len(names)) as pool:
        outcomes = [outcome for each in pool.map(outcomes_of, names) for outcome in each]
    if reports := [outcome.report(programs) for outcome in outcomes if outcome.worse]:
        pytest.fail("\n".join(reports), pytrace=False)


@each_group
def test_program_is_no_worse_than_the_last_release(names):
    assert_not_worse(Programs(new=cairn_binary(), old=released(RELEASES[-1])), names)


@pytest.mark.soak
@each_group
def test_program_is_no_worse_than_itself(names):
    assert_not_worse(Programs(new=cairn_binary(), old=cairn_binary()), names)


@pytest.mark.soak
@pytest.mark.parametrize("name", REGRESSIONS)
def test_search_finds_the_regressions_of_0_9(name):
    search = Search(Programs(new=released(RELEASE_0_9), old=released(RELEASE_0_8)), wanted=())
    missing = REGRESSIONS[name]

    def compare(programs, case):
        """Leaves out the other differences, because their repeats would take most of the time."""
        return [each for each in INPUTS[name].compare(programs, case) if any(each.has(*regression) for regression in missing)]

    for outcome in search.run(dataclasses.replace(INPUTS[name], compare=compare), until(time.monotonic() + 900, first_seed=0)):
        if outcome.worse:
            print(f"seed {outcome.seed}: {outcome.worse}")
        missing = [regression for regression in missing if not any(each.has(*regression) for each in outcome.worse)]
        if not missing:
            break
    assert not missing


def test_wanted_differences_are_against_the_last_release():
    version = Programs(cairn_binary(), released(RELEASES[-1])).old_version()
    assert [each for each in WANTED if each.against != version] == [], f"{version} has these differences already; delete them"


def test_changelog_has_each_wanted_difference():
    def is_announced(wanted):
        later_versions, heading, _ = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {wanted.against}\n")
        return heading and wanted.changelog and wanted.changelog in " ".join(later_versions.split())

    assert [each.changelog for each in WANTED if not is_announced(each)] == []


def script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


@pytest.fixture
def any_programs(tmp_path):
    """For inputs that run no program."""
    program = script(tmp_path / "cairn", "echo cairn 1.2.3")
    return Programs(program, program)


def worse(programs, compare, wanted=()):
    source = dataclasses.replace(INPUTS["replays"], compare=compare, repeats=3, misses_max=1)
    [outcome] = Search(programs, wanted).run(source, [7])
    return outcome.worse


@pytest.mark.parametrize(("variants", "is_reported"), [("0123", True), ("0134", True), ("0234", True), ("0145", False), ("1234", False)])
def test_suspect_is_reported_only_if_it_recurs(any_programs, variants, is_reported):
    suspect = Difference("throughput", "chat", "half")
    assert worse(any_programs, lambda _, case: [suspect] * (str(case.variant) in variants)) == [suspect] * is_reported


def test_error_is_reported_although_it_does_not_recur(any_programs):
    [difference] = worse(any_programs, lambda _, case: [] if case.variant else [1 / 0])
    assert "ZeroDivisionError" in difference.detail


@pytest.mark.parametrize(
    ("against", "kind", "facts", "is_covered"),
    [
        ("1.2.3", "throughput", ("P/D", "batch job"), True),
        ("1.2.2", "throughput", ("P/D",), False),
        ("1.2.3", "latency", ("P/D",), False),
        ("1.2.3", "throughput", ("P/D", "overload"), False),
    ],
)
def test_wanted_entry_needs_its_release_kind_and_facts(any_programs, against, kind, facts, is_covered):
    difference = Difference("throughput", "job", "half", frozenset(["P/D", "batch job", "deadline"]))
    assert (worse(any_programs, lambda *_: [difference], [Wanted(against, kind, facts, "reason", "words")]) == []) == is_covered


@pytest.mark.parametrize(
    ("slo_attainment", "change", "kinds"),
    [
        (0.9, {"throughput": 90, "rejected": 14, "slo_attainment": 0.86, "latency_s": 60}, []),
        (0.9, {"throughput": 70}, ["throughput"]),
        (0.9, {"throughput": 70, "rejected": 0}, []),
        (0.9, {"rejected": 20}, ["rejections"]),
        (0.9, {"slo_attainment": 0.8}, ["SLO attainment"]),
        (None, {"latency_s": 20}, ["latency"]),
        (None, {"latency_s": 20, "rejected": 0}, []),
    ],
)
def test_only_a_clear_loss_is_a_difference(slo_attainment, change, kinds):
    old = Results(requests=100, rejected=10, throughput=100, slo_attainment=slo_attainment, latency_s=10)
    assert [kind for kind, _ in losses(dataclasses.replace(old, **change), old)] == kinds


@pytest.mark.parametrize(
    ("served", "rejected", "kinds"),
    [(35, 15, []), (40, 30, []), (30, 10, ["throughput"]), (30, 20, ["throughput", "rejections"])],
)
def test_rejection_is_a_loss_only_in_place_of_a_response(served, rejected, kinds):
    def outcomes(served, rejected):
        return Counter({timeouts.SERVED: served, timeouts.REJECTED: rejected, timeouts.FAILED: 70 - served - rejected})

    assert [kind for kind, _ in timeouts.losses(outcomes(served, rejected), outcomes(40, 10))] == kinds


def is_wanted(kind, facts):
    return any(Difference(kind, "anybody", "", facts).has(each.kind, *each.facts) for each in WANTED)


@pytest.mark.parametrize(
    ("text", "secret"),
    [
        (KEY, KEY),
        (f"export API_KEY={KEY[1:]}=  # alice", f"{KEY[1:]}="),
        ("API_KEY='amber basket #9 x'", "amber basket #9 x"),
        *((text, None) for text in (KEY[1:], "a" * 40, f"{KEY}=a", f"#{KEY}", f"HF_TOKEN={KEY}", '"fifteen letters"', f'"${KEY}"')),
    ],
)
def test_grammar_is_that_of_the_manual(text, secret):
    assert secret_in(text) == secret


@pytest.mark.parametrize("file", ["tenant", OPERATORS])
@pytest.mark.parametrize("door", [admission.API, admission.OPERATOR_PATHS])
@pytest.mark.parametrize("is_valid", [False, True])
@pytest.mark.parametrize("is_listed", [False, True])
def test_only_what_the_grammar_says_is_wanted(file, door, is_valid, is_listed):
    who = admission.Client(file, Line(KEY if is_valid else f"ALICE={KEY}", KEY, True, ()), door)
    files = {"tenant": [], OPERATORS: [], file: [who.line] * is_listed}
    setups = [Setup("start", files, ["tenant"], has_tenants_file=False, has_engine_key=True)]
    assert is_wanted("gets in", admission.facts_about(who, setups, [{who}], [set()], 0)) == (
        is_valid and is_listed and who.is_at_own_door()
    )
    assert is_wanted("locked out", admission.facts_about(who, setups, [set()], [{who}], 0)) == (not is_valid and who.is_at_own_door())


@pytest.mark.parametrize("door", [admission.API, admission.OPERATOR_PATHS])
@pytest.mark.parametrize("has_engine_key", [False, True])
@pytest.mark.parametrize("earlier_tenants", [[], ["tenant"]])
def test_router_that_never_had_a_key_must_stay_open(door, has_engine_key, earlier_tenants):
    who = admission.Client("", None, door)
    setups = [Setup("start", {}, tenants, has_tenants_file=False, has_engine_key=has_engine_key) for tenants in (earlier_tenants, [])]
    facts = admission.facts_about(who, setups, [set(), set()], [set(), {who}], 1)
    assert is_wanted("locked out", facts) == (has_engine_key or bool(earlier_tenants))


def test_failure_of_the_old_replay_is_an_error_unless_it_lacks_an_option(tmp_path):
    def compare(old_text):
        return replays.compare(Programs(script(tmp_path / "new", "true"), script(tmp_path / "old", old_text)), Case(0, 0, tmp_path))

    assert compare(f"exec {cairn_binary()} replay --option-of-a-later-release") == []
    with pytest.raises(RuntimeError, match="out of order"):
        compare("echo out of order >&2; exit 2")


def test_command_fails_without_the_last_release(monkeypatch):
    monkeypatch.delenv("CAIRN_RELEASES", raising=False)
    done = subprocess.run([ROOT / "tests/last_release/compare.sh"], capture_output=True, text=True, check=False)
    assert done.returncode == 1 and "setup.sh releases" in done.stderr, done


def test_command_names_a_role_that_no_longer_starts(tmp_path):
    new = script(tmp_path / "cairn", "echo this setting is unknown >&2; exit 2")
    command = [ROOT / "tests/last_release/compare.sh", "starts", "--new", new, "--old", cairn_binary()]
    found = subprocess.run([*command, "--seconds", "0", "--seed", "1"], capture_output=True, text=True, check=False)
    assert found.returncode == 1 and "this setting is unknown" in found.stdout, found
    [repeat] = re.findall("repeat: (.*)", found.stdout)
    repeated = subprocess.run(repeat, shell=True, cwd=ROOT, capture_output=True, text=True, check=False)
    assert repeated.returncode == 1 and repeat in repeated.stdout, repeated


@pytest.mark.parametrize(("rejected", "kinds"), [(0, []), (1, ["throughput"])])
def test_two_served_requests_are_no_worse_than_one_quick_one(rejected, kinds):
    old = Results(2, 1, 73, None, 1)
    assert [kind for kind, _ in losses(Results(2, rejected, 4, None, 1), old)] == kinds
