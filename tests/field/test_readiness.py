"""A router is ready while it can serve a request, and half a P/D fleet doesn't keep it from starting."""

import pytest
from client import get
from mock_engine import MockEngine, Reply, sglang


def readiness(router):
    response = get(f"{router.url}/readyz")
    assert (response.status == 200) == (response.body == b"ready\n")
    return response.body.decode().strip()


def set_healthy(engine, is_healthy):
    engine.routes["/ping"] = engine.routes["/health"] = lambda _: Reply(200 if is_healthy else 503)


@pytest.mark.parametrize(("present", "missing"), [("prefill", "decode"), ("decode", "prefill")])
def test_half_a_pair_is_not_ready_but_starts(today, present, missing):
    index, first, second = today.index(), sglang(disaggregation_mode=present), sglang(disaggregation_mode=missing)
    today.agent(index, [{"url": first.url}])
    router, reason = today.router_of(index, []), f"pool m has no healthy {missing} engine"
    today.eventually("the reason", 0, lambda: readiness(router) == reason)
    assert [get(router.url + path).status for path in ("/health", "/readyz?exclude=engines")] == [503, 200]
    assert b"cairn_router_ready 0" in get(f"{router.url}/metrics").body
    today.eventually("the finding", 0, lambda: f"no_{missing}_engine" in str(router.status()["findings"]))

    today.agent(index, [{"url": second.url}])
    today.eventually("the pair", 0, lambda: readiness(router) == "ready")
    set_healthy(second, False)
    today.eventually("the failure", 0, lambda: readiness(router) == reason)


def test_one_model_that_works_is_enough(today):
    # vLLM's prefill engines serve whole requests when no decode engine is left.
    half, other = sglang(disaggregation_mode="decode"), MockEngine("other")
    router = today.router([half, other], ["decode", "prefill"], wait=False)
    today.eventually("the other model", 0, lambda: readiness(router) == "ready")
    assert router.complete({"model": "other", "prompt": "a"}).status == 200
    set_healthy(other, False)
    today.eventually("no model", 0, lambda: readiness(router).startswith("pool "))


@pytest.mark.parametrize(
    ("revision", "disaggregation", "reason"), [("b", True, "of one revision"), ("a", False, "`disaggregation = false`")]
)
def test_engines_that_cannot_pair_are_not_ready(today, revision, disaggregation, reason):
    index, prefill, decode = today.index(), sglang(disaggregation_mode="prefill"), sglang(disaggregation_mode="decode")
    today.agent(index, [{"url": prefill.url, "revision": "a"}, {"url": decode.url, "revision": revision}])
    router = today.router_of(index, [], disaggregation=disaggregation)
    today.eventually("the reason", 0, lambda: reason in readiness(router))
    assert router.complete({"model": "m", "prompt": "a"}).status >= 500
