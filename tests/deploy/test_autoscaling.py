"""The KEDA example of docs/autoscaling.md, with its query evaluated by Prometheus' own engine."""

import re

import pytest
import yaml
from testkit import ROOT, run

# The values of each router, one a minute, and what the query must give at some minutes. None: no result.
CASES = {
    "busy": (["3x10", "5x10"], {0: 5, 10: 5}),
    "falling to idle": (["4x4 2x4 0x4"], {4: 4, 5: 2, 10: 0}),
    "rising from zero": (["0x5 1"], {0: 0, 5: 0, 6: 1}),
    "no router has the pool": ([], {0: None, 10: None}),
    "one router is gone": (["4x5 stale", "4x10"], {6: 4, 10: 4}),
    "all routers are gone": (["4x5 stale", "4x5 stale"], {5: 4, 6: None, 60: None}),
    "samples end without a mark": (["4x5"], {9: 4, 11: None, 60: None}),
    "routers are back before their clients": (["4x5 stale _x13 0 1 3x5"], {19: None, 20: None, 21: None, 22: 3}),
    "new routers come before their clients": (["4x5 stale", "_x20 0 1 3x5"], {20: None, 21: None, 22: 3}),
    "routers are back with more demand": (["4x5 stale _x13 6x5"], {20: 6}),
    "routers are back without demand": (["4x5 stale _x13 0x5"], {21: None, 22: 0}),
}


@pytest.fixture(scope="module")
def spec():
    [example] = re.findall(r"```yaml\n(apiVersion: keda.*?)```", (ROOT / "docs/autoscaling.md").read_text(), re.S)
    return yaml.safe_load(example)["spec"]


def test_empty_result_is_an_error_without_a_fallback(spec):
    """By default, KEDA reads it as 0. For an error it changes nothing, unless there is a fallback."""
    assert [trigger["metadata"]["ignoreNullValues"] for trigger in spec["triggers"]] == ["false"]
    assert "fallback" not in spec


@pytest.mark.parametrize("case", CASES)
def test_unknown_demand_has_no_result(spec, tmp_path, case):
    routers, results = CASES[case]
    series = [("other", 0, "9x60"), *(("llama", router, values) for router, values in enumerate(routers))]
    test = {
        "interval": "1m",
        "input_series": [
            {"series": f'cairn_router_engines_needed{{pool="{pool}",reason="compute",instance="{router}"}}', "values": values}
            for pool, router, values in series
        ],
        "promql_expr_test": [
            {
                "expr": spec["triggers"][0]["metadata"]["query"],
                "eval_time": f"{minute}m",
                "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
            }
            for minute, value in results.items()
        ],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"tests": [test]}))
    run("promtool", "test", "rules", tmp_path / "test.yml")
