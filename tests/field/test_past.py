"""A recording has each kind of engine and what happened, and a replay checks itself against that."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from test_record import Recorder, poll, request, router_of
from testkit import HANG_SECONDS, ROOT, cairn_binary, wait_until

TARGETS = ["--slo-ttft", "1s", "--slo-tpot", "100ms"]
COSTS = {"step_base_s": 0.02, "prefill_token_s": 1e-4, "prefill_pair_s": 0, "decode_sequence_s": 0, "decode_context_s": 0}
KIND = {"engines": 2, "role": "both", "ranks": 1, "timing": COSTS, "capacity_tokens": 50_000, "slots": 64}


def replay(file, *options):
    command = [cairn_binary(), "replay", "--trace", file, "--seeds", "1", *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=True).stdout


def report(file, *options):
    return json.loads(replay(file, "--json", *options))


def recording(folder, change=lambda at: {}, kinds=(KIND,), **fleet):
    """Five minutes on idle engines. A prompt of 2,048 tokens took 225 ms, and each of 10 later tokens 20 ms."""
    seen = {"outcome": "served", "stream": True, "ttft_ms": 225, "e2e_ms": 425, "cached_tokens": 0}
    row = {"input_length": 2_048, "output_length": 11, "block_size": 512}
    rows = (row | {"timestamp": 1_500 * at, "hash_ids": [*range(4 * at, 4 * at + 4)], "recorded": seen | change(at)} for at in range(210))
    (folder / "t").write_text("".join(json.dumps(each) + "\n" for each in rows))
    usual = {"version": 1, "model": "m", "policy": {"name": "round-robin"}, "engines": 2, "routers": 1, "dropped": 0, "doubts": []}
    (folder / "t.fleet.json").write_text(json.dumps(usual | {"timing": COSTS, "kinds": kinds} | fleet))
    return folder / "t"


@pytest.mark.parametrize(
    ("count", "change", "doubt"),
    [
        (10, {"ttft_ms": 1_100, "e2e_ms": 1_300}, None),
        (11, {"ttft_ms": 1_100, "e2e_ms": 1_300}, "engines were slower"),
        (11, {"e2e_ms": 1_300}, "engines were slower"),
        (11, {"stream": False, "ttft_ms": None, "e2e_ms": 1_900}, None),
        (11, {"stream": False, "ttft_ms": None, "e2e_ms": 2_100}, "engines were slower"),
        (11, {"outcome": "failed"}, "failed or were refused"),
        (11, {"outcome": "left", "ttft_ms": None, "e2e_ms": 1_100}, "failed or were refused"),
        (99, {"outcome": "left", "ttft_ms": None, "e2e_ms": 100}, None),
        (99, {"outcome": "unknown", "ttft_ms": None, "e2e_ms": None}, None),
    ],
)
def test_more_than_five_points_withhold_the_number(tmp_path, count, change, doubt):
    result = report(recording(tmp_path, lambda at: change if at < count else {}), *TARGETS, "--no-sizing")
    assert (result["is_example"], result["past"]["differences"]) == ((True, ["in_time"]) if doubt else (False, []))
    assert doubt in str(result["doubts"]) if doubt else "aren't used" not in str(result["doubts"])


def test_plan_shows_the_past_and_says_what_differs(tmp_path):
    file = recording(tmp_path, kinds=[KIND | {"timing": COSTS | {"prefill_token_s": 6e-4}}])
    printed = replay(file, "--advise", "--slo-ttft", "1200ms", "--html", tmp_path / "page")
    for shown in (printed, (tmp_path / "page").read_text()):
        assert "only an example" in shown and "SLO attainment: 0.0 % instead of 100.0 %" in shown and "What happened" in shown


def edit_rows(file, change):
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    file.write_text("".join(json.dumps(row | change(at, row)) + "\n" for at, row in enumerate(rows)))


@pytest.mark.parametrize(
    ("costs", "difference", "doubt"),
    [
        ({"prefill_token_s": 2.5e-5}, "ttft_p50", "were slower"),
        ({"prefill_token_s": 6.5e-5}, "ttft_p50", "were slower"),
        ({"prefill_token_s": 1.5e-4}, "ttft_p50", "were faster"),
        ({"step_base_s": 0.013}, "tpot_p50", "were slower"),
        ({"step_base_s": 0.03}, "tpot_p50", "were faster"),
        ({"step_base_s": 0.022, "prefill_token_s": 9e-5}, None, None),
    ],
)
def test_wrong_costs_fail_although_all_meet_the_slos(tmp_path, costs, difference, doubt):
    file = recording(tmp_path, kinds=[KIND | {"timing": COSTS | costs}], is_timing_unfit=True)
    result = report(file, *TARGETS, "--policies", "kv")
    assert result["past"]["live"]["in_time"] == result["past"]["replayed"]["in_time"] == 1
    if difference:
        assert result["is_example"] and difference in result["past"]["differences"] and doubt in str(result["doubts"])
    assert (result["past"]["passed"], result["is_example"], result["trial"] is None) == (not doubt, bool(doubt), bool(doubt))


def test_wrong_cost_of_a_few_long_prompts_fails(tmp_path):
    file = recording(tmp_path)
    rows = [json.loads(line) for line in file.read_text().splitlines()] * 3
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))

    def change(at, row):
        long = {"input_length": 8_000, "recorded": row["recorded"] | {"ttft_ms": 2_500, "e2e_ms": 2_700}}
        return {"timestamp": 3_000 * at, "hash_ids": []} | (long if at % 18 == 0 else {})

    edit_rows(file, change)
    assert report(file, "--slo-ttft", "5s", "--no-sizing")["past"]["differences"] == ["long_ttft_p50"]


@pytest.mark.parametrize(("e2e_ms", "is_unfit", "is_example"), [(425, False, False), (850, False, True), (425, True, True)])
def test_whole_responses_are_checked_but_confirm_no_ttft(tmp_path, e2e_ms, is_unfit, is_example):
    file = recording(tmp_path, lambda _: {"stream": False, "ttft_ms": None, "e2e_ms": e2e_ms}, is_timing_unfit=is_unfit)
    result = report(file, *TARGETS, "--no-sizing")
    assert result["is_example"] == is_example and "TTFT and TPOT weren't checked" in str(result["doubts"])


@pytest.mark.parametrize(("response_ms", "passes"), [(450, True), (510, False)])
def test_queue_may_multiply_a_small_error(tmp_path, response_ms, passes):
    def waited(at):
        e2e_ms = response_ms + at * (response_ms - 430)
        return {"ttft_ms": e2e_ms - 200, "e2e_ms": e2e_ms}

    file = recording(tmp_path, waited, kinds=[KIND | {"engines": 1, "slots": 1}], engines=1)
    edit_rows(file, lambda at, _: {"timestamp": 430 * at})
    past = report(file, "--slo-ttft", "60s", "--no-sizing")["past"]
    assert past["live"]["ttft_ms"]["p50"] > 5 * past["replayed"]["ttft_ms"]["p50"] and past["passed"] == passes


def test_another_router_needs_a_policy_that_explains_it(tmp_path):
    """Three prompts take turns on eight engines with small caches. The router sent each to its own engine."""
    hit = {"ttft_ms": 71, "e2e_ms": 271, "cached_tokens": 1_536}
    kind = KIND | {"engines": 8, "capacity_tokens": 4_096}
    file = recording(tmp_path, lambda at: hit if at >= 3 else {}, [kind], engines=8, passes_through=True)
    edit_rows(file, lambda at, _: {"hash_ids": [*range(3 * (at % 3), 3 * (at % 3) + 3), 100 + at]})
    assumed = report(file, *TARGETS, "--advise")
    assert assumed["is_example"] and assumed["past"]["stand_in_policy"] == "round-robin" and "--present-policy" in str(assumed["doubts"])
    assert assumed["trial"]["command"].startswith("cairn trial --against pass-through ")
    named = report(file, *TARGETS, "--advise", "--present-policy", "max-hit")
    assert not named["is_example"] and named["plan"]["present"]["policy"] == "max-hit"
    assert named["trial"]["command"].startswith("cairn trial --against pass-through --spare 7 ")


def test_recording_without_costs_checks_those_of_the_options(tmp_path):
    file = recording(tmp_path, kinds=[KIND | {"timing": None}], timing=None, passes_through=True)
    for step_base_s, is_example in [(0.02, False), (0.005, True)]:
        (tmp_path / "costs").write_text(json.dumps(COSTS | {"step_base_s": step_base_s}))
        result = report(file, *TARGETS, "--no-sizing", "--timing", tmp_path / "costs")
        assert result["is_example"] == is_example and result["past"]["replayed"]["tpot_ms"]["p50"] == pytest.approx(1e3 * step_base_s)


def test_options_may_ask_about_other_fleets_or_correct_the_recorded_one(tmp_path):
    file = recording(tmp_path)
    past = report(file, *TARGETS, "--no-sizing")["past"]
    for options in ["--speed 0.5", "--engines 1 --scenario overload", "--timing llama-8b-h100 --max-num-seqs 1", "--users 3 --duration 9s"]:
        assert report(file, *TARGETS, "--no-sizing", *options.split())["past"] == past
    recording(tmp_path, kinds=[KIND | {"timing": COSTS | {"step_base_s": 0.2}}])
    (tmp_path / "costs").write_text(json.dumps(COSTS))
    assert report(file, *TARGETS, "--no-sizing")["is_example"]
    corrected = report(file, *TARGETS, "--no-sizing", "--timing", tmp_path / "costs")
    assert corrected["past"]["uses_options"] and not corrected["is_example"]


def test_codes_settle_doubts_whatever_their_words(tmp_path):
    file = recording(tmp_path, doubts=["First.", "The timings stay.", "Third."], doubt_codes=["timings", "requests", "of_a_later_release"])
    doubts = report(file, "--timing", "llama-8b-h100")["doubts"]
    assert "First." not in doubts and {"The timings stay.", "Third."} <= set(doubts)


def test_tier_that_a_file_of_0_4_only_names_withholds_the_number(tmp_path):
    doubt = "The fleet has a CPU tier or a store. Replay needs its size in --cpu-tokens or --shared-tokens."
    file = recording(tmp_path, kinds=[], capacity_tokens=50_000, doubts=[doubt])
    assert report(file)["is_example"] and not report(file, "--cpu-tokens", "90000")["is_example"]


@pytest.mark.parametrize("change", [{"engines": 0}, {"ranks": 0}, {"slots": 0}, {"role": "x"}, {"timing": COSTS | {"step_base_s": -1}}])
def test_impossible_kind_is_an_error(tmp_path, change):
    with pytest.raises(subprocess.CalledProcessError) as failed:
        replay(recording(tmp_path, kinds=[KIND | change]))
    assert "t.fleet.json" in failed.value.stderr and "panicked" not in failed.value.stderr


def test_roles_groups_and_caches_are_recorded_and_replayed(today):
    prefill = today.engine(cache={"gpu_blocks": 4_001})
    groups = [today.engine(ranks=2, lockstep=True, server_info=True, scheduler={"max_num_seqs": 9}) for _ in range(2)]
    router = today.cluster([prefill, *groups], [{"role": "prefill"}, {"role": "decode"}, {"role": "decode"}], queue={"target_ttft_ms": 700})
    wait_until("the router knows the groups", lambda: sum(bool(worker["group"]) for worker in router.status()["workers"]) == 4)
    recorder = Recorder(today, [router])
    router.complete(request(1))
    recorder.finish()
    kinds = [[kind[name] for name in ("engines", "role", "ranks", "capacity_tokens", "slots")] for kind in recorder.fleet["kinds"]]
    assert kinds == [[1, "prefill", 1, 64_016, None], [2, "decode", 2, 131_088, 9]]
    assert (recorder.fleet["engines"], recorder.fleet["routing"]["target_ttft_ms"]) == (5, 700)
    for options, expected in [("", [3, 1]), ("--engines 4", [4, 1]), ("--engines 6", [6, 2]), ("--prefill 0 --decode 2", [2, 0])]:
        result = report(recorder.file, *options.split())
        assert [len(result["runs"][0]["request_share"]), result["fleet"]["prefill"]] == expected


def test_tier_is_recorded_and_missed_without_agents(today):
    engine = today.engine(max_model_len=2_048, cache={"gpu_blocks": 200, "cpu_blocks": 2_000})
    for name, router in [("agents", today.cluster([engine])), ("alone", router_of(today, engine))]:
        recorder = Recorder(today, [router], name=name)
        for turn in range(40):
            assert router.complete(request(f"{name}{turn % 8}", 1_500)).status == 200
        if name == "agents":
            wait_until("the index has the tier", lambda router=router: tier_of(router) >= 8 * 1_488)
        recorder.finish()
        # Instant engines take all requests within a moment, so the rows get the times of a slower client.
        rows = [json.loads(line) | {"timestamp": 1_000 * at} for at, line in enumerate(recorder.file.read_text().splitlines())]
        recorder.file.write_text("".join(json.dumps(row) + "\n" for row in rows))
        result = report(recorder.file, "--policies", "kv")
        assert result["past"]["live"]["cached"] > 0.7
        assert result["past"]["differences"] == ([] if name == "agents" else ["cached"])
    assert result["is_example"] and report(recorder.file, "--cpu-tokens", "32000")["past"]["passed"]


def tier_of(router):
    return poll(router, wants_workers=True).json()["engines"]["roster"]["workers"][0]["cpu_tokens"]


def test_senders_are_recorded_under_numbers(today):
    keys, engine = {name: f"{name}1" * 4 for name in ("secret-a", "secret-b")}, today.engine(scheduler={"max_loras": 2})
    for name, key in keys.items():
        (today.folder / name).write_text(key)
        engine.control("/v1/load_lora_adapter", {"lora_name": f"{name}-lora", "lora_path": "/a"})
    tenants = [{"name": name, "api_key_file": str(today.folder / name), "highest_class": 9_173, "weight": 3} for name in keys]
    classes = {"secret-gold": 9_173, "secret-silver": 77, "secret-batch": -5}
    queue = {"classes": classes, "class_targets": {"secret-gold": {"target_ttft_ms": 900}}}
    router = router_of(today, engine, tenant=tenants, queue=queue)
    recorder = Recorder(today, [router])
    poll(router, 1), poll(router, 2)
    for name, grade, model in [("secret-b", "gold", "secret-b-lora"), ("secret-a", "batch", "secret-a-lora"), ("secret-b", "silver", "m")]:
        headers = {"authorization": f"Bearer {keys[name]}", "x-cairn-class": f"secret-{grade}"}
        assert router.complete(request(1, model=model, stream=model == "m"), headers).status == 200
    seen = [row["recorded"] for row in recorder.finish()]
    senders = [[each.get(name) for name in ("tenant", "adapter", "class", "weight", "target_ttft_ms")] for each in seen]
    assert senders == [[0, 0, 2, 3, 900], [1, 1, -1, 3, None], [0, None, 1, 3, None]]
    assert [("ttft_ms" in each, each["outcome"]) for each in seen] == [(False, "served"), (False, "served"), (True, "served")]
    assert "secret" not in recorder.file.read_text() + json.dumps(recorder.fleet)
    one, other = (poll(router, key).json()["arrivals"][0]["sender"] for key in (1, 2))
    assert one["tenant"] != other["tenant"] and one["adapter"] != other["adapter"]


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="only Linux shows whether SIGHUP is ignored")
@pytest.mark.parametrize("end", ["hangup", "nohup", "kill"])
def test_fleet_file_outlives_the_command(today, end):
    router, file = router_of(today, today.engine()), today.folder / "t.fleet.json"
    handling = "--ignore-signal=HUP" if end == "nohup" else "--default-signal=HUP"
    command = ["env", handling, cairn_binary(), "record", "--router", router.url, "-o", today.folder / "t"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as recorder:
        try:
            assert recorder.stderr.readline().startswith("recording")
            router.complete(request(1))
            if end != "kill":
                os.kill(recorder.pid, signal.SIGHUP)
                os.kill(recorder.pid, signal.SIGHUP)
            wait_until("the fleet is saved", file.exists)
            assert recorder.wait(HANG_SECONDS) == 0 if end == "hangup" else recorder.poll() is None
        finally:
            recorder.kill()
    assert ("hadn't ended" in str(report(today.folder / "t")["doubts"])) == (end != "hangup")


def test_recording_of_release_0_4_is_replayed():
    result = report(ROOT / "tests/fixtures/recording-0.4.0/trace")
    assert (result["fleet"]["engines"], result["fleet"]["capacity_tokens"]) == (2, 131_088) and "recorded" in result["fleet"]["hardware"]
    assert result["past"] is None and "wasn't checked" in str(result["doubts"])
