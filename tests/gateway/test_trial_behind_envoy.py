"""A trial against a policy works with the endpoint picker. One against another router says that it can't."""

import json

import pytest
from mock_engine import MockEngine
from other_router import OtherRouter, steady_clients
from pickers import PICKER, metric


@pytest.mark.parametrize("against", ["round-robin", "pass-through"])
def test_gateway_takes_turns_between_policies_only(site, against):
    engines, other = [MockEngine(), MockEngine()], OtherRouter()
    router = site.router(engines, picker=PICKER, pass_through_url=other.url)
    options = "--spare 1 --duration 8s --slice 2s --slo-ttft 50s --slo-tpot 10s --json --output"
    with steady_clients([site.envoy([router], engines).urls["header"]] * 2) as statuses:
        report = json.loads(site.run("trial", "--router", router.url, "--against", against, *options.split(), str(site.folder / "t.json")))
    assert set(statuses) == {200} and not other.seen
    if against == "pass-through":
        assert report["pairs_counted"] == 0 and "endpoint picker" in report["excluded"][0]["reason"]
    else:
        assert report["all"]["cairn"]["met"] > 0 and report["all"]["rival"]["met"] > 0
        assert metric(router, 'decisions_total{policy="round-robin') > 0
