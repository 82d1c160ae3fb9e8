"""Today's program is no worse than the last release, and the comparison can tell."""

import dataclasses
import re
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import admission
import applications
import pytest
import replays
import senders
import timeouts
import users
from difference import AS_IN_ONE_CLASS, JOB, SAFER, Case, Difference, Programs
from families import FAMILIES
from gateways import GATEWAYS
from key_edits import OPERATORS, Setup
from key_lines import Line, secret_in
from replays import Results, losses
from search import INPUTS, RELEASES, Search, release
from testkit import ROOT, cairn_binary
from wanted import WANTED, Ground, Wanted

KEY = "4f9c2b7a1d3e5f60a8b1c7d2e9f30516"
# These inputs mostly wait, so they run at the same time.
WAITING = "live-fleets", "timeouts", "applications"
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


def harmed(folder, edit):
    """Today's program, with a `sed` command applied to each role's settings. Both sides use its engines, so those stay as they are."""
    return script(folder / "harmed", f'[ "$1" != engine ] && [ "$4" = --config ] && sed -i \'{edit}\' "$5"\nexec {cairn_binary()} "$@"')


def found(name, seed, new):
    [outcome] = Search(Programs(new, cairn_binary()), wanted=()).run(INPUTS[name], [seed])
    return outcome.worse


BODY_LIMIT = "s/^learn_speeds = .*/max_body_bytes = {}/"
HARMS = [
    pytest.param(
        "admission", 1, "/^operator_token_file/s/operators.key/metrics.key/", "locked out", ["operator paths"], id="another token"
    ),
    *(
        pytest.param(*harm, id=name, marks=pytest.mark.soak)
        for name, harm in {
            "small bodies": ("live-fleets", 0, BODY_LIMIT.format(2_048), "status", []),
            "one slot": ("timeouts", 261, "s/^max_num_seqs = .*/max_num_seqs = 1/", "throughput", []),
            "rejected media": ("applications", 21, BODY_LIMIT.format(8_192), "throughput", ["media"]),
            "cut uploads": ("applications", 0, "s/^body_timeout_ms = .*/body_timeout_ms = 500/", "errors", ["uploads"]),
        }.items()
    ),
]


@pytest.mark.parametrize(("name", "seed", "edit", "kind", "facts"), HARMS)
def test_harmful_setting_is_reported(tmp_path, name, seed, edit, kind, facts):
    worse = found(name, seed, harmed(tmp_path, edit))
    assert any(each.has(kind, *facts) for each in worse), worse


def test_harmful_option_of_a_replay_is_reported(tmp_path):
    new = script(tmp_path / "harmed", f'exec {cairn_binary()} "$@" --deadline=10ms')
    assert "rejections" in {each.kind for each in found("replays", 1, new)}


def test_fixed_seeds_have_each_kind_of_application():
    deployments = [applications.draw_deployment(seed) for seed in INPUTS["applications"].fixed_seeds]
    all_senders = [sender for each in deployments for sender in each.senders]
    assert {each.family for each in deployments} == set(FAMILIES)
    assert {each.gateway for each in deployments} == set(GATEWAYS)
    assert {each.kind for each in all_senders} >= {*senders.MAIN_KINDS, senders.NEWCOMERS, senders.TOO_LONG} - {senders.AGENTS}
    assert {each.is_streamed for each in all_senders if each.media} == {False, True}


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
    difference = Difference("throughput", "job", "a tenth", frozenset(["P/D", "batch job", "deadline"]), kept=0.9)
    entry = Wanted(against, kind, facts, Ground.SMALL, "reason", "words")
    assert (worse(any_programs, lambda *_: [difference], [entry]) == []) == is_covered


@pytest.mark.parametrize(
    ("measured", "grounds"),
    [
        ({}, []),
        ({"facts": frozenset([SAFER])}, [Ground.SAFETY]),
        ({"kept": 0.8}, [Ground.SMALL]),
        ({"kept": 0.79}, []),
        ({"facts": frozenset([JOB]), "kept": 0.1, "kept_next_to_gain": 0.25}, [Ground.HIGHER_CLASS]),
        ({"facts": frozenset([JOB]), "kept": 0.5, "kept_next_to_gain": 0.24}, []),
        ({"facts": frozenset(["lower class"]), "kept": 0.7, "kept_next_to_gain": 0.7}, []),
        ({"facts": frozenset([AS_IN_ONE_CLASS]), "kept": 0.5}, [Ground.PRIVILEGE]),
    ],
)
def test_entry_covers_nothing_beyond_its_ground(measured, grounds):
    difference = Difference("latency", "job", "", **measured)
    assert [ground for ground in Ground if Wanted("1.2.3", "latency", (), ground, "reason", "words").covers(difference)] == grounds


@pytest.mark.parametrize(
    ("chat_latency_s", "lasting_rate", "expected"),
    [
        (5, 30, {("throughput", "job"): 0.3, ("latency", "job"): 0.3}),
        (5, 90, {("throughput", "job"): 0.7, ("latency", "job"): 0.9}),
        (10, 30, {("throughput", "job"): None, ("latency", "job"): None}),
        (100, 30, {("throughput", "job"): None, ("latency", "job"): None, ("latency", "chat"): None}),
    ],
)
def test_rate_is_measured_while_a_higher_class_gains(monkeypatch, any_programs, tmp_path, chat_latency_s, lasting_rate, expected):
    chat = replays.Sender("chat", replays.TRAFFIC[0], 0, 0, 1, 0, (0, replays.SECONDS), True, True)
    old = Results(requests=100, rejected=0, throughput=100, slo_attainment=None, latency_s=10)

    def play(programs, fleet, both, details, folder):
        job = dataclasses.replace(old, throughput=lasting_rate if both[0].span_s[1] > both[1].span_s[1] else 70, latency_s=80)
        return replays.Replayed({"chat": dataclasses.replace(old, latency_s=chat_latency_s), "job": job}, {"chat": old, "job": old})

    monkeypatch.setattr(replays, "draw_senders", lambda *_: [chat, dataclasses.replace(chat, name="job", priority=-1)])
    monkeypatch.setattr(replays, "play", play)
    differences = replays.compare(any_programs, Case(0, 0, tmp_path))
    assert {(each.kind, each.subject.split()[0]): each.kept_next_to_gain for each in differences} == expected


@pytest.mark.parametrize(("priorities", "latency_s", "expected"), [((1, 0), 20, True), ((1, 0), 30, False), ((1, -1), 20, False)])
def test_loss_is_compared_with_one_class(monkeypatch, any_programs, tmp_path, priorities, latency_s, expected):
    first = replays.Sender("first", replays.TRAFFIC[0], priorities[0], 0, 1, 0, (0, replays.SECONDS), True, True)
    old = Results(requests=100, rejected=0, throughput=100, slo_attainment=None, latency_s=10)

    def play(programs, fleet, both, details, folder):
        before = old if both[0].priority else dataclasses.replace(old, latency_s=20)
        return replays.Replayed({"first": dataclasses.replace(old, latency_s=latency_s), "second": old}, {"first": before, "second": old})

    monkeypatch.setattr(replays, "draw_senders", lambda *_: [first, dataclasses.replace(first, name="second", priority=priorities[1])])
    monkeypatch.setattr(replays, "play", play)
    [difference] = replays.compare(any_programs, Case(0, 0, tmp_path))
    assert (AS_IN_ONE_CLASS in difference.facts) == expected


@pytest.mark.parametrize("slo_attainment", [0.9, None])
@pytest.mark.parametrize(
    ("change", "kinds"),
    [
        ({"throughput": 90, "rejected": 14, "latency_s": 12}, []),
        ({"throughput": 70}, ["throughput"]),
        ({"throughput": 70, "latency_s": 20, "rejected": 0}, []),
        ({"rejected": 20}, ["rejections"]),
        ({"latency_s": 14}, ["latency"]),
        ({"latency_s": 14, "rejected": 9}, ["latency"]),
    ],
)
def test_only_a_clear_loss_is_a_difference(slo_attainment, change, kinds):
    old = Results(requests=100, rejected=10, throughput=100, slo_attainment=slo_attainment, latency_s=10)
    assert [each.kind for each in losses(dataclasses.replace(old, **change), old)] == kinds


@pytest.mark.parametrize(("slo_attainment", "kinds"), [(0.86, []), (0.8, ["SLO attainment"])])
def test_five_points_of_slo_attainment_are_a_loss(slo_attainment, kinds):
    old = Results(requests=100, rejected=10, throughput=100, slo_attainment=0.9, latency_s=10)
    assert [each.kind for each in losses(dataclasses.replace(old, slo_attainment=slo_attainment), old)] == kinds


@pytest.mark.parametrize(
    ("served_s", "errors", "kinds"),
    [
        ([5] * 13, 4, []),
        ([1] * 11, 0, ["throughput"]),
        ([1] * 15, 8, ["errors"]),
        ([1] * 20, 30, []),
        ([7] * 20, 0, ["latency"]),
    ],
)
def test_application_loses_only_by_counts_or_large_ratios(served_s, errors, kinds):
    new = users.Results(served_s, ["status 429"] * errors)
    assert [each.kind for each in applications.losses(new, users.Results([1] * 20, ["status 429"] * 2))] == kinds


@pytest.mark.parametrize(
    ("served", "rejected", "kinds"),
    [(35, 15, []), (40, 30, []), (30, 10, ["throughput"]), (30, 20, ["throughput", "rejections"])],
)
def test_rejection_is_a_loss_only_in_place_of_a_response(served, rejected, kinds):
    def outcomes(served, rejected):
        return Counter({timeouts.SERVED: served, timeouts.REJECTED: rejected, timeouts.FAILED: 70 - served - rejected})

    assert [each.kind for each in timeouts.losses(outcomes(served, rejected), outcomes(40, 10))] == kinds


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
def test_only_what_the_grammar_says_is_safer(file, door, is_valid, is_listed):
    who = admission.Client(file, Line(KEY if is_valid else f"ALICE={KEY}", KEY, True, ()), door)
    files = {"tenant": [], OPERATORS: [], file: [who.line] * is_listed}
    setups = [Setup("start", files, ["tenant"], has_tenants_file=False, has_engine_key=True)]
    may_get_in = is_valid and is_listed and who.is_at_own_door()
    assert list(admission.changes(who, setups, [{who}], [set()])) == [("gets in", 0)] * (not may_get_in)
    assert SAFER not in admission.facts_about(who, setups, [{who}], [set()], 0)
    assert (SAFER in admission.facts_about(who, setups, [set()], [{who}], 0)) != may_get_in


@pytest.mark.parametrize("door", [admission.API, admission.OPERATOR_PATHS])
@pytest.mark.parametrize("has_engine_key", [False, True])
@pytest.mark.parametrize("earlier_tenants", [[], ["tenant"]])
def test_router_that_never_had_a_key_must_stay_open(door, has_engine_key, earlier_tenants):
    who = admission.Client("", None, door)
    setups = [Setup("start", {}, tenants, has_tenants_file=False, has_engine_key=has_engine_key) for tenants in (earlier_tenants, [])]
    facts = admission.facts_about(who, setups, [set(), set()], [set(), {who}], 1)
    assert (SAFER in facts) == (has_engine_key or bool(earlier_tenants))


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
    assert [each.kind for each in losses(Results(2, rejected, 4, None, 1), old)] == kinds
