"""Replays explain five kinds of live fleets, and predict each with one more engine. See docs/record.md."""

import asyncio
import json
import os
import signal

import pytest
from recorded_fleets import LAYOUTS, TPOT_MS, TTFT_MS, conversations, share_in_time, start
from testkit import wait_until

# The shortest recording that the sizing guide allows. In less time, chance alone moves a share by 5 points.
SECONDS = 600
SEED = int(os.environ.get("CAIRN_FORECAST_SEED", "1"))
POINTS_MAX = 5
# These describe the loads, and say nothing of the program. Two fleets are near their tipping point, with about 70 %.
ATTAINMENT_MIN, ATTAINMENT_MAX = 60, 95


@pytest.mark.soak
@pytest.mark.part("forecasts")
def test_past_is_explained_and_one_more_engine_predicted(today):
    fleets = {name + suffix: (layout, further) for name, layout in LAYOUTS.items() for further, suffix in enumerate(["", "_more"])}
    routers, recorders = start(today, fleets), []
    for name in LAYOUTS:
        options = ["--router", ",".join(router.url for router in routers[name]), "--model", name, "--duration", "1h"]
        recorders.append(today.start(f"record-{name}", ["record", "--output", str(today.folder / name), *options]))
    wait_until("all record", lambda: all(recorder.text().startswith("recording") for recorder in recorders))

    async def play():
        loads = (share_in_time(routers[model], conversations(layout, model, SECONDS, SEED)) for model, (layout, _) in fleets.items())
        return [100 * share for share in await asyncio.gather(*loads)]

    live = dict(zip(fleets, asyncio.run(play()), strict=True))
    for recorder in recorders:
        recorder.signal(signal.SIGINT)
        assert recorder.wait() == 0

    print("\n| fleet | requests | SLO attainment: live | replay | cached: live | replay | one more engine: live | forecast |")
    misses = []
    for name, layout in LAYOUTS.items():
        options = f"--engines {len(layout.engines) + 1} --policies {layout.policy} --seeds 1 --no-sizing --json"
        targets = f"--slo-ttft {TTFT_MS}ms --slo-tpot {TPOT_MS}ms"
        report = json.loads(today.run("replay", "--trace", str(today.folder / name), *options.split(), *targets.split()))
        past, forecast = report["past"], 100 * report["runs"][0]["goodput"]["request_share"]
        checked = [100 * past[side][figure] for figure in ("in_time", "cached") for side in ("live", "replayed")]
        print(f"| {name} | {past['live']['requests']} |", *(f"{each:.1f} |" for each in [*checked, live[name + "_more"], forecast]))
        marks = {
            "the fleet is short of engines, and hasn't collapsed": ATTAINMENT_MIN <= live[name] <= ATTAINMENT_MAX,
            "routers see what clients see": abs(checked[0] - live[name]) <= 2,
            "check": past["passed"],
            "forecast": abs(forecast - live[name + "_more"]) <= POINTS_MAX,
        }
        misses += [f"{name}: {mark}" for mark, is_met in marks.items() if not is_met]
    assert not misses
