"""What the dashboard shows of a fleet: Prometheus evaluates its queries, and Grafana's rules give the colours."""

import json
import re

import pytest
from testkit import ROOT, run

PANELS = {panel["title"]: panel for panel in json.loads((ROOT / "deploy/grafana/cairn.json").read_text())["panels"] if "targets" in panel}
ALARMING = {"red", "orange", "yellow"}
SLO = 'cairn_router_target_requests_total{instance="r", pool="m", tenant="%s", outcome="%s"}'
REQUESTS = 'cairn_router_requests_total{instance="r", status="%s"}'
REJECTED_EVENTS = 'cairn_agent_refused_total{instance="a", source="e", reason="shape"}'
# A sample each minute. The queries are evaluated at the 20th minute.
SCRAPED = {'up{instance="r"}': "1x20", 'up{instance="a"}': "1x20"}


def of_type(kind):
    return [title for title, panel in PANELS.items() if panel["type"] == kind]


def field(title):
    return PANELS[title]["fieldConfig"]["defaults"]


def query(title, target=0):
    return PANELS[title]["targets"][target]["expr"].replace("$__rate_interval", "4m").replace("$__range", "1h")


def tile_colour(title, value):
    """Grafana gives no value, and NaN, the colour of the lowest threshold (`displayProcessor.ts`)."""
    lowest, *steps = field(title)["thresholds"]["steps"]
    return [lowest, *(step for step in steps if value is not None and value >= step["value"])][-1]["color"]


@pytest.fixture
def check(tmp_path):
    """Asserts that each expression has a result (True) or none (False), given these series and the shipped alert rules."""

    def run_promtool(series, expectations):
        one = [{"labels": "{}", "value": 1}]
        cases = [{"expr": f"group({expr})", "eval_time": "20m", "exp_samples": one * has} for expr, has in expectations.items()]
        inputs = [{"series": name, "values": values} for name, values in series.items()]
        test = {"interval": "1m", "input_series": inputs, "promql_expr_test": cases}
        (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(ROOT / "deploy/prometheus/alerts.yml")], "tests": [test]}))
        run("promtool", "test", "rules", tmp_path / "test.yml")

    return run_promtool


@pytest.mark.parametrize("title", of_type("stat"))
def test_tile_without_a_value_has_no_alarming_colour(title):
    assert field(title)["color"]["mode"] == "thresholds"
    assert query(title).endswith(" or vector(0)") or tile_colour(title, None) not in ALARMING


@pytest.mark.parametrize("title", of_type("state-timeline"))
def test_timeline_has_the_colours_of_its_states(title):
    """A timeline that is coloured by thresholds ignores its mappings, and the default threshold is 80 (`TimelineChart/utils.ts`)."""
    assert field(title)["color"]["mode"] == "fixed"
    [mapping] = field(title)["mappings"]
    assert mapping["options"]["1"]["color"] == "green" != mapping["options"]["0"]["color"]


@pytest.mark.parametrize("title", [title for title in of_type("timeseries") if "stacking" in field(title)["custom"]])
def test_stack_has_no_lines(title):
    """The line of a series that is 0 would cover that of the series below it."""
    assert field(title)["custom"]["lineWidth"] == 0 and field(title)["custom"]["fillOpacity"] >= 50


def test_idle_fleet_has_no_alarming_tile(check):
    idle = {REQUESTS % "2xx": "9x20", REQUESTS % "5xx": "2x20", SLO % ("t", "in_time"): "5x20", SLO % ("t", "unserved"): "2x20"}
    expectations = {}
    for title in of_type("stat"):
        steps = field(title)["thresholds"]["steps"]
        for step, above in zip(steps, [*steps[1:], {"value": "Inf"}], strict=True):
            if step["color"] in ALARMING:
                expectations[f"({query(title)}) >= {'-Inf' if step['value'] is None else step['value']} < {above['value']}"] = False
    check(SCRAPED | idle | {'cairn_router_ready{instance="r"}': "1x20"}, expectations)


def test_dead_engine_is_red(check):
    engines = {'cairn_agent_engine_up{engine="dead"}': "1x15 0x4", 'cairn_agent_engine_up{engine="well"}': "1x20"}
    check(engines, {f"({query('Engines that failed')}) == 0": True, f"({query('Engines that failed')}) == 1": False})
    assert field("Engines that failed")["mappings"][0]["options"]["0"]["color"] == "red"


def test_tile_is_red_if_only_old_streams_break_off(check):
    """Failures divided by no request are infinite."""
    cut = {REQUESTS % "2xx": "9x20", 'cairn_router_streams_ended_total{instance="r", reason="upstream_cut"}': "0x18 9x1"}
    check(cut, {f"{query('Without failure')} == 0": True})
    assert tile_colour("Without failure", 0) == "red"


def test_first_misses_of_a_new_tenant_count(check):
    old = {SLO % ("old", "in_time"): "0+2x20", SLO % ("old", "unserved"): "0x20"}
    new = {SLO % ("new", "in_time"): "_x19 0x1", SLO % ("new", "unserved"): "_x19 90x1"}
    titles = [title for title in PANELS if "cairn_router_target_requests_total" in query(title)]
    assert len(titles) == 3
    check(SCRAPED | old | new, {f"{query(title)} < 0.11": True for title in titles})


@pytest.mark.parametrize(
    ("scraped", "values", "is_new"),
    [("1x20", "_x19 7x1", True), ("1x20", "7x20", False), ("_x19 1x1", "_x19 7x1", False), ("0x18 1x1", "_x19 7x1", False)],
    ids=["first events", "old events", "new Prometheus", "failed scrapes"],
)
def test_rejected_events_count_when_they_are_new(check, scraped, values, is_new):
    shown = {f"{query('Faults', 2)} == 7": is_new, query("Faults", 2): is_new, 'ALERTS{alertname="CairnEventsRejected"}': is_new}
    check({'up{instance="a"}': scraped, REJECTED_EVENTS: values}, shown)


def test_legends_name_only_the_errors_that_occurred(check):
    series = {f'cairn_router_{name}_total{{reason="never"}}': "0x20" for name in ("refused", "retries", "tokenize_degraded")}
    series |= {'cairn_router_decisions_total{basis="tokens"}': "0+5x20"}
    every = [query(title, n) for title, panel in PANELS.items() for n in range(len(panel["targets"]))]
    queries = [each for each in every if re.search("router_(refused|retries|tokenize_degraded)", each)]
    check(series, dict.fromkeys(queries, False))
    check(series | {name.replace("never", "once"): "0x9 1x10" for name in series if "never" in name}, dict.fromkeys(queries, True))
