"""Requests that bypass Cairn, on engines whose pool misses its SLOs."""

import itertools

from test_model import SLOW_STEPS, request, series, users
from testbed import Router

# No response meets it.
SLOS = {"target_tpot_ms": 1}


def found(router):
    return [each for each in router.status()["findings"] if each["check"] == "other_traffic"]


def fleet(today, engines, more):
    """An index and its two routers."""
    index = today.index()
    today.agent(index, [{"url": engine.url, **each} for engine, each in zip(engines, more, strict=True)])
    return index, [today.router_of(index, engines, queue=SLOS, drain_grace_ms=0) for _ in range(2)]


def test_doctor_names_other_traffic_and_not_that_of_routers(today):
    # The fleet without other traffic has ranks in lockstep, P/D disaggregation, several choices, and batches of prompts.
    own = [today.engine(timing=SLOW_STEPS, **more) for more in ({"ranks": 2, "lockstep": True}, {}, {})]
    _, (first, second) = fleet(today, own, [{"lockstep": True}, {"role": "prefill"}, {"role": "decode"}])
    shared = today.engine(timing=SLOW_STEPS)
    index, (canary, _) = fleet(today, [shared], [{}])

    def batch():
        return request(20, 30) | {"prompt": [request(20, 30)["prompt"] for _ in range(4)]}

    kinds = itertools.cycle([lambda: request(20, 30) | {"n": 4}, batch, lambda: request(3_000, 30)])
    with users(first, 1, lambda: request(20, 30)), users(second, 3, lambda: next(kinds)()):
        # The finding needs 20 s, so the fleet that began earlier would have it by then.
        today.eventually(
            "both routers judge requests", 0, lambda: all(series(each, "cairn_router_target_requests_total") for each in (first, second))
        )
        with users(canary, 1, lambda: request(20, 30)), users(Router(shared.role), 3, lambda: request(20, 50)):
            [finding] = today.eventually("the router finds the other traffic", 0, lambda: found(canary), pause=0.5)
            assert not found(first) and not found(second)
            doctor = today.run("doctor", "--index", index, "--router", canary.url)
    assert finding["severity"] == "warning" and finding["problem"].endswith(f"runs on {shared.url}")
    assert 60 <= int(finding["problem"].partition(" % ")[0].split()[-1]) <= 90
    assert "[other_traffic]" in doctor and "`cairn policy m pass-through`" in doctor and "`cairn trial`" in doctor
