"""The number of engines for latency targets, in a router and in `cairn replay`."""

import json

from test_model import SLOW_STEPS, request, series, users


def test_router_sizes_a_pool_for_its_targets_and_names_one_out_of_reach(today):
    # No machine makes a step of 40 ms meet the target.
    engine = today.engine(timing=SLOW_STEPS)
    router = today.cluster([engine], queue={"target_ttft_ms": 60_000, "target_tpot_ms": 1}, drain_grace_ms=0)

    def queue():
        return router.status()["pools"][0]["queue"]

    assert not queue()["is_sized_for_targets"]
    with users(router, 8, lambda: request(200, 8)):
        [problem] = today.eventually("the target is out of reach", 0, lambda: queue()["targets_out_of_reach"])
        assert problem.startswith("queue.target_tpot_ms = 1 is out of reach")
        assert queue()["is_sized_for_targets"] and 1 <= max(series(router, "cairn_router_engines_needed").values()) < 50


def test_replay_reports_engine_hours_and_the_share_within_the_targets(today):
    command = "replay --trace synthetic:unique --requests 600 --speed 2 --policies kv --seeds 1 --engines 1 --engine-start-s 10"
    scaling = "--autoscale 1..3 --autoscale-period 5s --target-ttft 2s --target-tpot 20ms --json"
    [run] = json.loads(today.run(*command.split(), *scaling.split()))["runs"]
    [role] = run["scaling"]["roles"]
    assert [step["at_s"] for step in role["steps"][:2]] == [5, 10]
    assert role["steps"][0]["serving"] == 1 and role["steps"][-1]["serving"] == 3
    assert 2 < run["scaling"]["engine_hours"] * 3_600 / role["steps"][-1]["at_s"] < 3.2
    assert 0 < run["goodput"]["request_share"] < 1
