"""A plan buys nothing for chance, leads with the saving, and calls a far smaller fleet a forecast."""

import html
from pathlib import Path

import pytest
from test_sizing import PROFILE, TARGETS, cairn, documents, lengths, recording, report

COSTS = {"step_base_s": 0.1, "prefill_token_s": 7e-3, "prefill_pair_s": 0, "decode_sequence_s": 0, "decode_context_s": 0}
SLOS = "--slo-ttft 12s --slo-tpot 9500ms"
SMALL_TOKENS = "--kv-bytes-per-token 4"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("options", "best", "rival", "more_engines"),
    [
        ("--capacity-tokens 36000 --engines-per-host 2", "kv", "kv_without_targets", 0),
        ("--capacity-tokens 30000 --engines-per-host 2", "kv_without_targets", "cpu_tier", 0),
        (f"--capacity-tokens 13500 {SMALL_TOKENS}", "kv", "shared_store", 0),
        (f"--capacity-tokens 12000 {SMALL_TOKENS} --target-share 0.985", "shared_store", "split", 1),
        (f"--capacity-tokens 13000 {SMALL_TOKENS} --target-share 0.85", "kv", "kv_without_targets", 1),
        (f"--capacity-tokens 13500 {SMALL_TOKENS} --target-share 0.98", "kv", "shared_store", 1),
    ],
)
def test_simplest_choice_wins_a_tie(options: str, best: str, rival: str, more_engines: int) -> None:
    plan = report(f"{documents()} --advise --engines 4 --timing {PROFILE} {TARGETS} {options}")["plan"]
    [other] = (choice for choice in plan["choices"] if choice["kind"] == rival)
    assert (plan["best"]["kind"], plan["best"]["engines"]) == (best, other["engines"] + more_engines) and other["name"] in plan["tie"]
    [share] = (point["share"] for point in plan["best"]["points"] if point["engines"] == other["engines"])
    assert 0 < other["share"] - share < 0.02


def test_present_kv_stays_if_targets_gain_only_by_chance() -> None:
    line = f"{documents()} --advise {TARGETS} {SMALL_TOKENS}"
    for has_targets, kind in [(True, "kv"), (False, "kv_without_targets")]:
        recording(policy={"name": "kv"}, has_targets=has_targets, capacity_tokens=13_000, slots=256, routers=1)
        plan = report(line)["plan"]
        assert plan["best"]["kind"] == kind and "That is the present policy" in plan["verdict"]


def test_plan_leads_with_the_saving_and_ends_with_assumptions() -> None:
    line = f"{documents()} --advise --engines 12 --timing {PROFILE} {TARGETS} --capacity-tokens 18000 --gpu-price $2"
    text, plan = cairn(f"replay {line} --html page"), report(line)["plan"]
    saved = plan["present"]["engines"] - plan["best"]["engines"]
    assert saved > 0 and plan["saved"]["against_present"] == {"engines": saved, "gpus": 4 * saved, "monthly_cost": 4 * saved * 2 * 730}
    assert plan["saved"]["against_fleet"]["engines"] == 12 - plan["best"]["engines"]
    order = ["Best choice", f"or ${4 * saved * 2 * 730:,} a month", "This is a forecast", "Engines for each choice", "The trace is short"]
    for shown in (text, html.unescape(Path("page").read_text())):
        places = [shown.index(words) for words in [*order, "Settings for", "cairn trial --against pass-through", "Assumptions"]]
        assert places == sorted(places)


def steady(**fleet: object) -> str:
    """Five minutes of prompts that keep almost five engines busy."""
    recording("t.csv", **{"timing": COSTS, "routers": 1} | fleet)
    return f"{lengths(210, 1_500, 1_000, 2)} {SLOS}"


@pytest.mark.parametrize(("mode", "present"), [("--advise", "kv"), ("--policies kv", "least-requests")])
def test_far_smaller_fleet_is_a_forecast_with_its_trial(mode: str, present: str) -> None:
    line = f"{steady(engines=16, policy={'name': present})} {mode}"
    result = report(line)
    need = result["plan"]["best"] if "plan" in result else result["sizing"][0]
    engines, percent = need["engines"], int(1_000 * need["share"]) / 10
    command = f"cairn trial --against {present} --spare {16 - engines} --duration 2h {SLOS} --forecast {percent}% --html trial.html"
    assert result["is_forecast"] and not result["is_example"] and result["trial"]["command"] == command
    # The trial runs on the recorded fleet, whatever other one the report looks at.
    printed = cairn(f"replay {line} --engines {engines}")
    assert command in printed and "This is a forecast" in printed


def test_trial_has_no_forecast_if_the_plan_keeps_another_policy() -> None:
    result = report(f"{steady(engines=16)} --advise")
    assert result["plan"]["best"]["policy"] == "least-requests" and result["is_forecast"]
    assert result["trial"]["forecast"] is None and "uses kv, not least-requests" in result["trial"]["preparation"]


def test_trial_promises_only_what_was_simulated() -> None:
    def of(options: str = "", **fleet: object) -> tuple[bool, dict]:
        result = report(f"{steady(**fleet)} --policies kv {options}")
        return result["is_forecast"], result["trial"]

    needed = 16 - of(engines=16)[1]["spare"]
    assert of(engines=needed) == (False, None)
    is_forecast, trial = of(engines=needed + 1)
    assert not is_forecast and trial["spare"] == 1
    assert of("--speed 0.5", engines=16) == (True, None)
    _, trial = of(engines=16, unseen_share=0.4)
    assert trial["spare"] < 16 - needed and "--forecast" not in trial["command"]
    assert "--forecast" not in of(engines=16, capacity_tokens=None)[1]["command"]


def test_spare_engines_are_whole_groups() -> None:
    kind = {"engines": 12, "role": "both", "ranks": 2, "timing": COSTS, "capacity_tokens": 20_000, "slots": 2}
    result = report(f"{steady(engines=24, kinds=[kind])} --policies kv")
    assert result["trial"]["spare"] == 12 - result["engines_needed"]["kv"]
