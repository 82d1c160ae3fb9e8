"""Latency targets and the number of engines for them, in a router and in `cairn replay`."""

import json

from client import post
from test_groups import Vllm
from test_model import SLOW_STEPS, request, series, users



def test_router_sizes_a_pool_for_its_targets_and_names_one_out_of_reach(today):
    # No machine makes a step of 40 ms meet the target.
    engine = today.engine(timing=SLOW_STEPS)
    router = today.cluster([engine], queue={"target_ttft_ms": 60_000, "target_tpot_ms": 1}, drain_grace_ms=0, learn_speeds=True)

    def queue():
        return router.status()["pools"][0]["queue"]

    assert not queue()["is_sized_for_targets"]
    with users(router, 8, lambda: request(200, 8)):
        [problem] = today.eventually("the target is out of reach", 0, lambda: queue()["targets_out_of_reach"])
        assert problem.startswith("queue.target_tpot_ms = 1 is out of reach")
        assert queue()["is_sized_for_targets"] and 1 <= max(series(router, "cairn_router_engines_needed").values()) < 50


def test_doctor_and_explain_name_prompts_that_are_too_long_for_their_slo(today):
    costs = {"step_base_s": 0.01, "prefill_token_s": 2e-4, "prefill_pair_s": 0.0, "decode_sequence_s": 0.0, "decode_context_s": 0.0}
    # Both classes are late, but a prefill of 100 tokens isn't the cause.
    targets = {"voice": {"target_ttft_ms": 200}, "short": {"target_ttft_ms": 200}}
    queue = {"classes": {"voice": 1, "short": 1}, "class_targets": targets, "trust_headers": True}
    router = today.cluster([today.engine(timing={"custom": costs})], queue=queue, drain_grace_ms=0, learn_speeds=True)

    def problems():
        return [each["problem"] for each in router.status()["findings"] if each["check"] == "prefill_exceeds_slo"]

    with users(router, 1, lambda: request(3_000, 2), {"x-cairn-class": "voice"}):
        with users(router, 1, lambda: request(100, 2), {"x-cairn-class": "short"}):
            [problem] = today.eventually("the class is named", 0, problems)
        assert problem.endswith("recent requests in the class voice")
        explain = ["explain", "--last", "--router", router.url]
        shown = today.eventually("a long prompt is the last", 0, lambda: "class name voice" in (text := today.run(*explain)) and text)
        assert "which exceeds the TTFT SLO" in shown


def test_replay_reports_engine_hours_and_the_share_within_the_targets(today):
    command = "replay --trace synthetic:unique --requests 600 --speed 2 --policies kv --seeds 1 --engines 1 --engine-start-s 10"
    scaling = "--autoscale 1..3 --autoscale-period 5s --target-ttft 2s --target-tpot 20ms --json"
    [run] = json.loads(today.run(*command.split(), *scaling.split()))["runs"]
    [role] = run["scaling"]["roles"]
    assert [step["at_s"] for step in role["steps"][:2]] == [5, 10]
    assert role["steps"][0]["serving"] == 1 and role["steps"][-1]["serving"] == 3
    assert 2 < run["scaling"]["engine_hours"] * 3_600 / role["steps"][-1]["at_s"] < 3.2
    assert 0 < run["goodput"]["request_share"] < 1


def test_header_replaces_the_targets_of_a_class_and_those_the_ones_of_a_pool(today):
    # No response of 20 steps of 40 ms meets 1 ms, and all meet a minute.
    classes = {"easy": {"target_tpot_ms": 60_000}, "batch": {"target_ttft_ms": 0, "target_tpot_ms": 0}}
    queue = {"target_ttft_ms": 60_000, "classes": {"easy": 0, "batch": -10}, "class_targets": classes, "trust_headers": True}
    router = today.cluster([today.engine(timing=SLOW_STEPS)], queue=queue, pool=[{"name": "m", "target_tpot_ms": 1}])
    expected = dict.fromkeys(["in_time", "late_first_token", "slow_response", "unserved"], 0)

    def counted():
        of_classes = [(name.split('"')[1], count) for name, count in series(router, "cairn_router_target_requests_total").items()]
        return {outcome: sum(count for other, count in of_classes if other == outcome) for outcome, _ in of_classes}

    for headers, stream, outcome in [
        ({}, True, "slow_response"),
        ({"x-cairn-class": "batch"}, True, None),
        ({"x-cairn-class": "easy"}, True, "in_time"),
        ({"x-cairn-class": "easy", "x-llm-d-slo-tpot-ms": "1"}, True, "slow_response"),
        ({"x-llm-d-slo-ttft-ms": "1"}, True, "late_first_token"),
        ({"x-llm-d-slo-tpot-ms": "soon"}, True, "slow_response"),
        ({"x-cairn-class": "easy", "x-llm-d-slo-ttft-ms": "", "x-llm-d-slo-tpot-ms": "-1"}, True, "in_time"),
        ({}, False, "in_time"),
    ]:
        router.complete(request(50, 20, stream), headers)
        if outcome:
            expected[outcome] += 1
        today.eventually(f"{expected} are counted", 0, lambda: counted() == expected)


def test_explain_names_the_responses_that_a_prompt_would_put_at_risk(today):
    router = today.cluster([today.engine(timing=SLOW_STEPS)], queue={"target_tpot_ms": 100}, drain_grace_ms=0)

    def would_wait():
        [worker] = post(f"{router.url}/cairn/explain", request(20_000, 5)).json()["candidates"]
        return worker["others_at_risk"] > 0 and worker["risk_ms"] > 0 and "responses" in json.dumps(worker["fits"])

    assert not would_wait()
    with users(router, 4, lambda: request(50, 10)):
        today.eventually("the prompt would wait for the young responses", 0, would_wait)


def test_routers_of_two_releases_share_load_and_slack(today, released):
    engine, index = today.engine(timing=SLOW_STEPS), today.index()
    today.agent(index, [{"url": engine.url}])

    def router(name, bed):
        return bed.router_of(index, [engine], name=name, queue={"target_tpot_ms": 100}, drain_grace_ms=0)

    def candidate(at):
        return post(f"{at.url}/cairn/explain", request(20_000, 5)).json()["candidates"][0]

    old, new, other = router("old", released), router("new", today), router("other", today)
    for sender, receiver in (new, old), (old, new):
        with users(sender, 4, lambda: request(50, 10)):
            today.eventually("the other release knows the slack", 0, lambda at=receiver: candidate(at)["others_at_risk"] > 0)
        today.eventually("the slack is gone", 0, lambda: all(candidate(at)["others_at_risk"] == 0 for at in (old, new)))
    with users(new, 4, lambda: request(50, 10)), users(old, 2, lambda: request(50, 10)):
        today.eventually("both count all requests", 0, lambda: min(candidate(at)["in_flight"] for at in (old, new)) >= 6)
        today.eventually("an idle router knows the slack", 0, lambda: candidate(other)["others_at_risk"] > 0)
        assert all(at.complete(request(50, 2)).status == 200 for at in (old, new, other))


def test_largest_slos_serve_requests_on_a_dp_group(today):
    slos = dict.fromkeys(["target_ttft_ms", "target_tpot_ms"], 2**63 - 1)
    for queue in (slos, slos | {"target_ttft_ms": 2_000}):
        router = today.cluster([Vllm(0, 1)], [{"lockstep": True}], queue=queue)
        today.eventually("a group", 0, lambda router=router: [each["group"] for each in router.status()["workers"]].count(None) == 0)
        assert [router.complete(request(200, 8)).status for _ in range(4)] == [200] * 4
