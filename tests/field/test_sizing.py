"""From a trace to a number of engines: the advice, its settings, its doubts and its page."""

import gzip
import html
import json
import random
import re
import shlex
import signal
import subprocess
import tomllib
from pathlib import Path

import pytest
from fixed_costs import fixed_costs
from testkit import HANG_SECONDS, ROOT, cairn_binary

PROFILE = "llama-70b-fp8-4xh100"
FIXED_COSTS = fixed_costs(PROFILE)
TARGETS = "--slo-ttft 1s --slo-tpot 100ms"
HOSTILE = "<img src=x onerror=alert(1)> '$(touch ran)\" &"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def cairn(line: str, *, fails: bool = False) -> str:
    done = subprocess.run([cairn_binary(), *shlex.split(line)], capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert bool(done.returncode) == fails and "panicked" not in done.stderr, done.stderr
    return done.stderr if fails else done.stdout


def report(options: str) -> dict:
    return json.loads(cairn(f"replay --json {options}"))


def lengths(count: int, gap_ms: int, prompt: int, output: int) -> str:
    rows = "".join(f"{at * gap_ms},{prompt},{output}\n" for at in range(count))
    Path("t.csv").write_text("time_ms,prompt_tokens,completion_tokens\n" + rows)
    return "--trace t.csv --seeds 1 --block-size 512"


def documents(name: str = "t.jsonl", count: int = 12) -> str:
    """Questions about `count` documents of 4,096 tokens. Each is first asked about at leisure."""
    draw = random.Random(1)
    asked = [(at * 500, at) for at in range(count)] + [(count * 500 + at * 30, draw.randrange(count)) for at in range(150)]
    rows = ({"timestamp": ms, "input_length": 4_096, "output_length": 2, "hash_ids": [*range(8 * n, 8 * n + 8)]} for ms, n in asked)
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return f"--trace {shlex.quote(name)} --seeds=1 --block-size 512"


def recording(name: str = "t.jsonl", **changes: object) -> Path:
    timing = report(f"--show-model --timing {FIXED_COSTS}")["default"]
    fleet = {"version": 1, "model": "m", "policy": {"name": "least-requests"}, "engines": 3, "routers": 2, "timing": timing}
    file = Path(f"{name}.fleet.json")
    file.write_text(json.dumps(fleet | {"capacity_tokens": 20_000, "slots": 2, "dropped": 0, "doubts": []} | changes))
    return file


def check_settings(plan: dict) -> None:
    for step in plan["settings"]["steps"]:
        if step["program"] in ("router", "agent"):
            Path("role.toml").write_text('index = ["http://127.0.0.1:1"]\n' + step["text"].replace('path = "', f'path = "{Path.cwd()}'))
            cairn(f"{step['program']} --check-config role.toml")
    texts = str([step["text"] for step in plan["settings"]["steps"]])
    assert ("root_dir" in texts) >= ("[[directory]]" in texts) == ("--tier-gib" in texts)
    [up] = (shlex.split(step["text"]) for step in plan["settings"]["steps"] if step["program"] == "up")
    engines, prefill = plan["best"]["engines"], plan["best"]["prefill"]
    assert len({word for word in up if word.startswith("http://")}) == engines
    assert (up.count("prefill"), up.count("decode")) == ((prefill, engines - prefill) if prefill else (0, 0))
    [run] = report(plan["settings"]["replay"].removeprefix("cairn replay"))["runs"]
    assert (len(run["request_share"]), run["goodput"]["request_share"]) == (plan["best"]["engines"], plan["best"]["share"])


@pytest.mark.parametrize(
    ("options", "kind", "setting"),
    [
        ("--capacity-tokens 36000 --kv-bytes-per-token 4 --target-share 0.8", "kv", "target_ttft_ms = 1000"),
        ("--capacity-tokens 29000 --cpu-tokens 0 --engines-per-host 2", "kv_without_targets", 'policy = "kv"'),
        ("--capacity-tokens 9000 --kv-bytes-per-token 4000000", "cpu_tier", "size_gib = 256"),
        ("--capacity-tokens 9000 --engines-per-host 2", "cpu_tier", "--tier-gib 64 --tier-dir /dev/shm/cairn-tier"),
        # Steps of 512 tokens would save the same engine, but are too small for these slots.
        ("--capacity-tokens 9000 --kv-bytes-per-token 4 --max-num-seqs 513", "shared_store", "--tier-gib 256 --tier-dir /mnt/cairn-tier"),
        ("--present-policy prefix:prefix_length=2048 --no-queue", "policy", "prefix_length"),
    ],
)
def test_advised_settings_are_valid_and_give_the_share(options: str, kind: str, setting: str) -> None:
    size = "" if "--kv-bytes" in options else "--kv-bytes-per-token 163840"
    advice = report(f"{documents()} --advise --engines 4 --timing {FIXED_COSTS} {size} {TARGETS} {options}")
    plan = advice["plan"]
    assert plan["best"]["kind"] == kind and setting in str(plan["settings"]), [(c["name"], c["engines"]) for c in plan["choices"]]
    assert {"now", "twice_the_capacity", "cpu_tier", "shared_store", "split", "one_engine_more", "prefix", "advice"} < set(advice)
    assert plan["best"]["engines"] == min(choice["engines"] for choice in plan["choices"])
    equals = [choice["share"] for choice in plan["choices"] if choice["engines"] == plan["best"]["engines"]]
    assert plan["best"]["share"] > max(equals) - 0.02
    check_settings(plan)


def test_other_steps_are_advised_only_if_they_save_an_engine() -> None:
    line = f"{lengths(120, 250, 4_000, 20)} --advise --engines 3 --timing {FIXED_COSTS} --slo-ttft 5s --slo-tpot 40ms"
    advice = report(f"{line} --step-tokens 32 --max-num-seqs 32")
    plan, flag = advice["plan"], "--max-num-batched-tokens "
    assert plan["best"]["kind"] == "step_tokens", [(choice["name"], choice["engines"]) for choice in plan["choices"]]
    [size] = (step["text"].removeprefix(flag) for step in plan["settings"]["steps"] if step["program"] == "vllm")
    assert "another step size is a forecast" in str(advice["doubts"])
    check_settings(plan)
    assert flag not in cairn(f"replay {line} --step-tokens {size} --max-num-seqs 32")


def test_peer_fetch_is_offered_for_a_given_tier() -> None:
    line = f"{documents()} --advise --engines 4 --timing {FIXED_COSTS} {TARGETS} --capacity-tokens 9000 --cpu-tokens 30000"
    kinds = {"peer_fetch", "split_with_peer_fetch"}
    assert kinds < {choice["kind"] for choice in report(line)["plan"]["choices"]}
    assert "Peer fetch assumes 7.5 GB/s" in cairn(f"replay {line} --peer-bandwidth 7.5")
    plan = report(f"{line} --peer-fetch")["plan"]
    assert not kinds & {choice["kind"] for choice in plan["choices"]}
    assert "--peer-fetch" in plan["settings"]["steps"][-1]["text"] and "peer_address" in str(plan["settings"])
    check_settings(plan)


def test_settings_name_the_recorded_model_and_routers() -> None:
    recording(model='my "model"', policy={"name": "prefix", "prefix_length": 2_048}, capacity_tokens=500_000)
    plan = report(f"{documents()} --advise {TARGETS} --no-queue")["plan"]
    router, up = (plan["settings"]["steps"][at]["text"] for at in (0, -1))
    assert tomllib.loads(router)["pool"][0]["name"] == 'my "model"' and "--routers 2" in up


def test_split_is_advised_if_prefills_disturb_responses() -> None:
    trace = lengths(120, 50, 2_000, 100)
    advice = report(f"{trace} --advise --engines 4 --timing {PROFILE} --slo-ttft 500ms --slo-tpot 16ms")
    plan = advice["plan"]
    assert plan["best"]["kind"] == "split", [(choice["name"], choice["engines"]) for choice in plan["choices"]]
    assert [choice["kind"] for choice in plan["choices"]] == ["policy", "kv_without_targets", "kv", "split"]
    assert "only kv was tried on those" in str(advice["doubts"])
    flags = [step["text"] for step in plan["settings"]["steps"] if step["program"] == "vllm"]
    assert len(flags) == 2 and all(each in (ROOT / "docs/disaggregation.md").read_text() for each in flags) and "kv_consumer" in flags[1]
    check_settings(plan)


def test_replay_ends_if_transfers_fill_a_decode_engine() -> None:
    [run] = report(f"{documents()} --timing {PROFILE} --capacity-tokens 9000 --policies kv --prefill 2 --decode 1")["runs"]
    assert run["preemptions"] and sum(window["requests"] for window in run["windows"]) == 162


def test_replay_advice_and_router_have_one_share() -> None:
    line = f"{lengths(80, 50, 8_000, 1)} --timing {PROFILE} {TARGETS} --target-ttft 1s --target-tpot 100ms"
    needs = []
    for option, share in [("--target-share 30%", 0.3), ("", 0.9)]:
        plan = report(f"{line} {option} --advise")["plan"]
        needed = report(f"{line} {option} --policies round-robin,kv")["engines_needed"]
        assert needed == {choice["policy"]: choice["engines"] for choice in plan["choices"][:2]}
        assert tomllib.loads(plan["settings"]["steps"][0]["text"])["queue"]["target_share"] == share
        fewer, enough = (report(f"{line} --no-sizing --policies kv --engines {needed['kv'] - n}")["runs"][0] for n in (1, 0))
        assert fewer["goodput"]["request_share"] < share or fewer["ttft_ms"]["p99"] > 6 * 1_000
        assert share <= enough["goodput"]["request_share"]
        needs.append(needed["kv"])
    assert needs[0] < needs[1]
    Path("role.toml").write_text("[queue]\ntarget_share = 95")
    for wrong in (f"replay {line} --target-share 95", "router --check-config role.toml"):
        assert "such as 0.95" in cairn(wrong, fails=True)


def test_fleet_file_of_another_model_is_a_doubt() -> None:
    Path("t.csv").write_text("time_ms,prompt_tokens,completion_tokens,model\n0,600,1,large\n900,600,1,large\n")
    for model in ("large", "small"):
        doubts = report(f"--trace t.csv --policies kv --timing {recording(model=model)}")["doubts"]
        assert (f"describes engines of {model}" in str(doubts)) == (model == "small")


def test_fleet_that_falls_behind_is_not_enough() -> None:
    # One engine serves most requests in time, if it puts off the long prompts until the trace ends.
    rows = "".join(f"{at * 100},{200 if at % 20 else 60_000},1\n" for at in range(400))
    Path("t.csv").write_text("time_ms,prompt_tokens,completion_tokens\n" + rows)
    targets = "--slo-ttft 6s --target-ttft 6s --target-share 0.8"
    sized = report(f"--trace t.csv --seeds 1 --policies kv --engines 1 --timing {FIXED_COSTS} {targets}")
    assert sized["runs"][0]["goodput"]["request_share"] > 0.8
    assert sized["engines_needed"]["kv"] > 1 and "falls behind" in str(sized["doubts"])


def test_fleet_whose_late_requests_wait_too_long_is_not_enough() -> None:
    # One engine works a burst of long prompts off long before the trace ends.
    rows = "".join(f"{at * 500},{40_000 if 40 <= at < 60 else 200},1\n" for at in range(800))
    Path("t.csv").write_text("time_ms,prompt_tokens,completion_tokens\n" + rows)
    targets = "--slo-ttft 4s --target-ttft 4s --target-share 0.8"
    sized = report(f"--trace t.csv --seeds 1 --policies kv --engines 1 --timing {FIXED_COSTS} {targets}")
    assert sized["runs"][0]["goodput"]["request_share"] > 0.8 and sized["runs"][0]["ttft_ms"]["p99"] > 6 * 4_000
    assert sized["engines_needed"]["kv"] > 1 and "more than 6 times the SLO" in str(sized["doubts"])


def test_autoscaler_follows_the_share_only_with_targets() -> None:
    line = f"{lengths(300, 200, 2_000, 20)} --policies kv --autoscale 1..16"

    def needed(options: str) -> float:
        return report(f"{line} {options}")["runs"][0]["scaling"]["roles"][0]["steps"][2]["needed"]

    assert needed("--target-ttft 400ms") < needed("--target-ttft 400ms --target-share 0.99")
    assert needed("") == needed("--target-share 0.99")


def test_load_is_a_limit_only_if_more_engines_help() -> None:
    idle = f"replay {lengths(60, 500, 100, 600)} --advise"
    for printed in (cairn(idle), cairn(f"{idle} --slo-ttft 100ms --slo-tpot 15ms")):
        assert "load is" not in printed and "7 too many" in printed, printed
    printed = cairn(f"replay {lengths(60, 100, 8_000, 2)} --advise --engines 2")
    assert "load is a limit" in printed and "too many" not in printed, printed


def test_targets_out_of_reach_give_no_settings() -> None:
    plan = report(f"{lengths(5, 100, 8_000, 2)} --advise --timing {PROFILE} --slo-ttft 5ms --slo-tpot 1ms")["plan"]
    assert "No choice meets" in plan["verdict"] and plan["best"] is plan["settings"] is None


@pytest.mark.parametrize("mode", ["", TARGETS, "--compare kv,random", "--advise", f"--advise {TARGETS}"])
def test_every_report_names_its_engines_and_its_guesses(mode: str) -> None:
    line = f"{lengths(10, 100, 1_000, 5)} {mode}"
    text, guessed = cairn(f"replay {line} --html page"), report(line)
    page = Path("page").read_text()
    assert guessed["is_example"] and "llama-70b-bf16-8xh100" in guessed["fleet"]["hardware"]
    assert all(word in str(guessed["doubts"]) for word in ("--timing", "--capacity-tokens", "share a prefix"))
    # Only a plan has its choices before the assumptions.
    is_plan = mode == f"--advise {TARGETS}"
    for shown in (text, html.unescape(page if is_plan else page[: page.index("<table")])):
        assert all(words in shown for words in ["llama-70b-bf16-8xh100", *guessed["doubts"]])
        assert ("only an example" in shown) == (TARGETS in mode)
    assert "<pre" not in page and "oracle" not in page and ("goal: 90 %" in page) == (TARGETS in mode)
    named = cairn(f"replay {lengths(210, 1_500, 600, 2)} {mode} --timing {PROFILE}")
    assert PROFILE in named and "only an example" not in named and "wasn't measured" not in named


def test_recorded_fleet_applies_unless_options_differ() -> None:
    trace = documents()
    same = f"--timing {FIXED_COSTS} --engines 3 --routers 2 --capacity-tokens 20000 --max-num-seqs 2 --policies kv,least-requests"
    other = "--timing llama-8b-bf16-1xh100 --engines 2 --routers 1 --max-num-seqs 9 --present-policy random"
    expected, expected_other = (report(f"{trace} {options}")["runs"] for options in (same, other))
    file = recording(later_field=1)
    assert report(trace)["runs"] == expected and file.name in cairn(f"replay {trace}")
    assert report(f"{trace} {other}")["runs"] == expected_other
    Path("t.jsonl.gz").write_bytes(gzip.compress(Path("t.jsonl").read_bytes()))
    assert report(trace.replace("t.jsonl", "t.jsonl.gz"))["runs"] == expected
    Path("saved").write_text(file.read_text(), encoding="utf-16")
    file.unlink()
    assert report(f"{trace} --timing saved")["runs"] == expected
    recording(timing=None, policy={"name": "prefix", "prefix_length": 2_048})
    partial = report(trace)
    assert partial["is_example"] and partial["runs"][1]["policy"] == "prefix:prefix_length=2048"


def test_dropped_requests_widen_the_answer() -> None:
    recording("t.csv", dropped=80, doubts=["One router was cut off."])
    printed = cairn(f"replay {lengths(80, 100, 8_000, 2)} {TARGETS} --policies kv")
    [(low, high)] = re.findall(r"kv needs (\d+) to (\d+) engines", printed)
    assert int(high) >= 1.5 * int(low) and "dropped 80 requests" in printed and "One router was cut off." in printed


def test_unseen_load_widens_the_answer() -> None:
    recording("t.csv", unseen_share=0.5)
    printed = cairn(f"replay {lengths(80, 100, 8_000, 2)} {TARGETS} --policies kv")
    [(low, high)] = re.findall(r"kv needs (\d+) to (\d+) engines", printed)
    assert int(high) >= 1.5 * int(low)


def test_unfit_timings_give_an_example_until_others_replace_them() -> None:
    line = f"{lengths(210, 1_500, 600, 2)} {TARGETS} --no-sizing"
    recording("t.csv", is_timing_unfit=True)
    assert report(line)["is_example"] and not report(f"{line} --timing {PROFILE}")["is_example"]


@pytest.mark.parametrize(("gap_ms", "output", "doubt"), [(1_500, 0, "length of 0"), (1_500, None, "no output"), (100, 2, "is short")])
def test_missing_answers_or_a_stray_time_give_an_example(gap_ms: int, output: int | None, doubt: str) -> None:
    times = [*range(0, 210 * gap_ms, gap_ms), 900_000]
    Path("log").write_text("".join(json.dumps({"time_ms": ms, "prompt_tokens": 600, "completion_tokens": output}) + "\n" for ms in times))
    result = report(f"--trace log --seeds 1 {TARGETS} --timing {PROFILE} --no-sizing")
    assert result["is_example"] and doubt in str(result["doubts"])


@pytest.mark.parametrize(("has_targets", "kind"), [(True, "kv"), (False, "kv_without_targets")])
def test_present_policy_has_targets_if_the_routers_had_them(has_targets: bool, kind: str) -> None:
    recording("t.csv", policy={"name": "kv"}, has_targets=has_targets)
    assert report(f"{lengths(10, 100, 600, 2)} {TARGETS} --advise")["plan"]["present"]["kind"] == kind


def test_broken_or_newer_recording_is_an_error() -> None:
    trace, whole = documents(), recording().read_text()
    for changes, cause in [
        ({"version": 2, "engines": []}, "newer Cairn"),
        ({"engines": 0}, "engines is 0"),
        ({"unseen_share": 1}, "unseen_share is 1"),
        ({"policy": {"name": "best"}}, "best"),
        ({"timing": json.loads(whole)["timing"] | {"step_base_s": -1}}, "step_base_s"),
    ]:
        file = recording(**changes)
        error = cairn(f"replay {trace}", fails=True)
        assert cause in error and file.name in error, error
    for length in [0, *random.Random(1).sample(range(len(whole)), 10)]:
        file.write_text(whole[:length])
        assert "record again" in cairn(f"replay {trace}", fails=True)


def test_hostile_names_stay_text() -> None:
    recording(HOSTILE, model=HOSTILE, doubts=[HOSTILE])
    plan = report(f"{documents(HOSTILE)} --advise {TARGETS} --html page")["plan"]
    page = Path("page").read_text()
    assert "<img" not in page and f"{HOSTILE}, with the costs" in html.unescape(page)
    command = shlex.quote(str(cairn_binary())) + plan["settings"]["replay"].removeprefix("cairn")
    subprocess.run(["sh", "-c", command], capture_output=True, timeout=HANG_SECONDS, check=True)
    assert not Path("ran").exists() and Path("page").read_text() == page


def test_long_search_shows_progress_and_can_be_interrupted() -> None:
    command = [cairn_binary(), *f"replay --trace synthetic:agent --advise {TARGETS} --threads 1 --json".split()]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as search:
        progress = search.stderr.readline()
        search.send_signal(signal.SIGINT)
        advice = json.loads(search.communicate(timeout=HANG_SECONDS)[0])
    assert re.fullmatch(r"simulation \d+ \(.* engines?\): +\d+ %, about \d+ s left\n", progress)
    assert search.returncode and "interrupted" in advice["plan"]["verdict"] and advice["plan"]["settings"] is None


@pytest.mark.parametrize(("speed", "dropped", "is_example"), [(1, 0, False), (20, 0, True), (1, 500, True)])
def test_little_of_the_traffic_gives_only_an_example(speed: int, dropped: int, is_example: bool) -> None:
    trace = lengths(210, 1_500, 600, 2)
    recording("t.csv", dropped=dropped)
    assert report(f"{trace} {TARGETS} --speed {speed} --no-sizing")["is_example"] == is_example


def test_unknown_slots_and_an_impossible_target_are_named() -> None:
    recording(slots=None)
    doubts = " ".join(report(f"{documents()} --slo-tpot 5ms --no-sizing")["doubts"])
    assert "--max-num-seqs" in doubts and "idle engine takes 10.7 ms" in doubts


def test_page_overwrites_no_input() -> None:
    trace = documents()
    for file in (Path("t.jsonl"), recording()):
        assert "overwrite an input" in cairn(f"replay {trace} --html ./{file}", fails=True) and file.read_text().startswith("{")


def test_local_cluster_takes_the_advised_settings() -> None:
    up = "up --engines sim:1 --index-nodes 1 --routers 1 --port 0 --policy random --data state --json --router-config router.toml"
    for wrong, named in [
        ('listen = "127.0.0.1:1"', "sets `listen` itself"),
        ("[queue]\ntarget_ttft = 1", "target_ttft"),
        ("target_ttft_ms = 1", "under [queue]"),
    ]:
        Path("router.toml").write_text(wrong)
        assert named in cairn(up, fails=True)
    Path("router.toml").write_text('policy = "kv"\n[queue]\ntarget_ttft_ms = 2000', encoding="utf-8-sig")
    with subprocess.Popen([cairn_binary(), *up.split()], stdout=subprocess.PIPE) as cluster:
        is_ready = cluster.stdout.readline()
        cluster.terminate()
    used = tomllib.loads(Path("state/config/router-1.toml").read_text())
    assert is_ready and (used["policy"], used["queue"]) == ("kv", {"target_ttft_ms": 2_000})


def test_tuning_finds_the_highest_attainment_if_there_are_slos() -> None:
    line = f"{documents()} --timing {FIXED_COSTS} --engines 3 --capacity-tokens 20000 --no-sizing --slo-ttft 150ms --policies"
    labels = [f"sticky:cached_percent={cached}:tau_tokens={tau}" for cached in (30, 80) for tau in (0, 2_048, 8_192, 16_384, 286_704)]
    runs = report(f"{line} {','.join(labels)}")["runs"]
    [tuned] = report(f"{line} sticky --tune")["runs"]
    assert tuned["goodput"]["request_share"] >= max(run["goodput"]["request_share"] for run in runs)


def test_rival_gets_its_own_threshold_for_disaggregation() -> None:
    line = f"{lengths(40, 50, 2_000, 20)} --timing {PROFILE} --prefill 1 --decode 1 --policies kv,lmetric"
    usual, fair = report(line), report(f"{line} --rival-split 4096")
    assert [each["runs"][1]["split_share"] for each in (usual, fair)] == [1, 0] and usual["runs"][0] == fair["runs"][0]
    assert "--rival-split" in str(usual["doubts"]) and "--rival-split" not in str(fair["doubts"])


@pytest.mark.parametrize(
    ("options", "is_doubted"),
    [
        ("--compare kv,sticky", True),
        ("--advise --present-policy sticky", True),
        ("--policies kv,sticky:tau_tokens=286704", False),
        ("--policies kv,sticky --tune", False),
    ],
)
def test_rival_with_default_parameters_is_a_doubt(options: str, is_doubted: bool) -> None:
    doubts = report(f"{lengths(10, 50, 2_000, 2)} --engines 2 {options}")["doubts"]
    assert ("sticky:tau_tokens=286704" in str(doubts)) == is_doubted


def test_advised_trial_keeps_the_parameters_of_the_rival() -> None:
    advice = report(f"{documents()} --advise --engines 8 --timing {FIXED_COSTS} {TARGETS} --present-policy sticky:tau_tokens=286704")
    assert "--against sticky " in advice["trial"]["command"] and "sticky:tau_tokens=286704" in advice["trial"]["preparation"]


def test_policies_that_stand_in_for_other_routers_exist() -> None:
    table = (ROOT / "docs/switching.md").read_text().split("### Policies")[1]
    labels = re.findall(r"\| `([^` ]+)`[^|]*\|$", table, re.MULTILINE)
    assert len(report(f"{lengths(10, 50, 2_000, 2)} --policies {','.join(labels)}")["runs"]) == len(labels) == 8
