"""A plan buys nothing for chance, leads with the saving, and calls a far smaller fleet a forecast."""

import html
import shlex
import tomllib
from pathlib import Path

import pytest
from test_sizing import FIXED_COSTS, PROFILE, TARGETS, cairn, documents, lengths, recording, report

COSTS = {"step_base_s": 0.1, "prefill_token_s": 7e-3, "prefill_pair_s": 0, "decode_sequence_s": 0, "decode_context_s": 0}
SLOS = "--slo-ttft 12s --slo-tpot 9500ms"
SMALL_TOKENS = "--kv-bytes-per-token 4"
SIMPLEST_FIRST = ["policy", "kv", "kv_without_targets", "step_tokens", "unsplit", "cpu_tier", "shared_store", "split"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def has_tie(options: str) -> bool:
    """Checks a plan's winner against the plan's own table. Returns whether another choice leads there."""
    plan = report(f"{documents()} --advise --engines 4 --timing {PROFILE} {TARGETS} {options}")["plan"]
    best, feasible = plan["best"], [choice for choice in plan["choices"] if choice["engines"]]
    leader = min([best, *feasible], key=lambda choice: (choice["engines"], -choice["share"]))
    if leader is best:
        assert plan["tie"] is None, options
        return False
    leaders = [choice for choice in feasible if (choice["engines"], choice["share"]) == (leader["engines"], leader["share"])]
    assert any(choice["name"] in plan["tie"] for choice in leaders) and best["engines"] <= leader["engines"] + 1, options
    # Ties aren't transitive: the leader may also lose because a third, simpler choice is within two points.
    simpler = [choice for choice in feasible if SIMPLEST_FIRST.index(choice["kind"]) < SIMPLEST_FIRST.index(leader["kind"])]
    shares = [point["share"] for choice in simpler for point in choice["points"] if point["engines"] == leader["engines"]]
    assert best["kind"] in [choice["kind"] for choice in simpler] and leader["share"] - max(shares) < 0.02, options
    return True


def test_simplest_choice_wins_a_tie() -> None:
    """Routing decides which of these fleets have a tie. The unit tests of the ranking have exact ties."""
    fleets = [
        "--capacity-tokens 36000 --engines-per-host 2",
        "--capacity-tokens 30000 --engines-per-host 2",
        f"--capacity-tokens 13500 {SMALL_TOKENS}",
        f"--capacity-tokens 12000 {SMALL_TOKENS} --target-share 0.985",
        f"--capacity-tokens 13000 {SMALL_TOKENS} --target-share 0.85",
        f"--capacity-tokens 13500 {SMALL_TOKENS} --target-share 0.98",
    ]
    assert sum(map(has_tie, fleets)) > 0


def test_present_kv_stays_if_targets_gain_only_by_chance() -> None:
    line = f"{documents()} --advise {TARGETS} {SMALL_TOKENS}"
    # A fast store would save an engine.
    timing = report(f"--show-model --timing {FIXED_COSTS}")["default"] | {"shared_load_token_s": 1e-2}
    for has_targets, kind in [(True, "kv"), (False, "kv_without_targets")]:
        recording(policy={"name": "kv"}, timing=timing, has_targets=has_targets, capacity_tokens=13_000, slots=256, routers=1)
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
    command = f"cairn trial --against {present} --spare {16 - engines} --duration 2h {SLOS} --forecast {percent}%"
    command += " --pool m -o trial.json --html trial.html"
    assert result["is_forecast"] and not result["is_example"] and result["trial"]["command"] == command
    # The trial runs on the recorded fleet, whatever other one the report looks at.
    printed = cairn(f"replay {line} --engines {engines}")
    assert command in printed and "This is a forecast" in printed


def test_plan_of_one_model_leaves_the_other_pools_alone() -> None:
    name = 'our "big" model'
    result = report(f"{steady(engines=16, model=name)} --advise")
    settings, command = tomllib.loads(result["plan"]["settings"]["steps"][0]["text"]), shlex.split(result["trial"]["command"])
    [pool] = settings.pop("pool")
    assert not settings and set(pool) == {"name", "policy", "target_ttft_ms", "target_tpot_ms", "target_share"}
    assert pool["name"] == command[command.index("--pool") + 1] == name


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
