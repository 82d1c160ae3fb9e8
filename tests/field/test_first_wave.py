"""Alerts and panels see the first events of a counter. Prometheus sees no increase in a series that begins with its events."""

import json
import re

from client import get, post
from mock_engine import MockEngine, Reply
from test_model import series
from testkit import ROOT

DASHBOARD = json.loads((ROOT / "deploy/grafana/cairn.json").read_text())
RULES = re.findall(r"alert: (\w+)\n.*?expr:(.*?)for: (\w+)", (ROOT / "deploy/prometheus/alerts.yml").read_text(), re.S)
QUERIES = [(panel["title"], target["expr"]) for panel in DASHBOARD["panels"] for target in panel.get("targets", [])]
RATE = re.compile(r"(?:rate|increase)\((cairn_\w+)(\{.*?\})?\[(.*?)\]")
# Each series of these counters exists from the router's start.
FIXED_SETS = [f"cairn_router_{name}_total" for name in "requests refused streams_ended retries decisions tokenize_degraded".split()]
# An agent has these from the moment that it follows an engine.
OF_SOURCES = [f"cairn_agent_{name}_total" for name in ("events", "restarts", "lost")]
# These measure work and time by model, class or tenant, and no faults. Their series begin with the first request of such a group.
OF_WORK = re.compile(
    r"cairn_router_((tenant_)?(ttft|tpot|response)_seconds_\w+|(input|output|saved|saved_tier)_tokens_total|finished_requests_total"
    r"|(saved|spent|computed)_prefill_seconds_total)"
)


def labels(router, name):
    return [dict(re.findall(r'(\w+)="(.*?)"', key)) for key in series(router, name)]


def test_every_rule_and_panel_sees_first_events(today):
    engine, index = today.engine(), today.index()
    agent = today.agent(index, [{"url": engine.url}])
    router = today.router_of(index, [engine])

    def unlabelled_or_of_sources():
        page = get(f"{router.url}/metrics").body.decode() + get(f"http://{agent.ready['ops']}/metrics").body.decode()
        found = set(re.findall(r'^(\w+)(?:\{(?:le|source)="[^"]*"\})? ', page, re.M))
        return found if found >= set(OF_SOURCES) else None

    at_zero = today.eventually("the agent has its engine's counters", 0, unlabelled_or_of_sources)
    # The index's histogram has no labels.
    at_zero |= {*FIXED_SETS, "cairn_index_commit_seconds_bucket"}
    blind = {
        (title, name)
        for title, query, wait in [*RULES, *((*each, None) for each in QUERIES)]
        for name, selector, window in RATE.findall(query)
        if name not in at_zero
        and not OF_WORK.fullmatch(name)
        # The query adds the value of a new series.
        and f"({name}{selector} unless {name}" not in query
        # The alert is for lasting trouble: any single wave leaves its window before it fires.
        and wait != window
    }
    assert len(RULES) > 25 and blind == set()


def test_documented_and_selected_label_values_begin_at_zero(today):
    router = today.router([today.engine()])
    manual = (ROOT / "docs/metrics.md").read_text()
    for name in FIXED_SETS:
        assert set(series(router, name).values()) == {0}
        values = {value for each in labels(router, name) for value in each.values()}
        [meaning] = re.findall(rf"^\| `{name}` \|.*?\|(.*)", manual, re.M)
        assert set(re.findall(r"`(\w+)`", meaning)) - {"code"} <= values
        for query in [rule[1] for rule in RULES] + [query for _, query in QUERIES]:
            for patterns in re.findall(rf'{name}\{{\w+[=!][~=]?"(.*?)"', query):
                assert all(any(re.fullmatch(each, value) for value in values) for each in patterns.split("|")), query
    assert sum(len(series(router, name)) for name in FIXED_SETS) < 200


def test_every_error_code_begins_at_zero(today):
    sources = "".join(file.read_text().partition("#[cfg(test)]\nmod tests")[0] for file in (ROOT / "crates/router/src").rglob("*.rs"))
    codes = set(re.findall(r'(?:ApiError|Self)::(?:invalid|unavailable|bad_gateway)\(\s*"(\w+)",', sources))
    codes |= set(re.findall(r'"[a-z_]+_error",\s*"([a-z_]+)",', sources))
    [table] = [text for file in (ROOT / "docs").rglob("*.md") if "| status | `code` |" in (text := file.read_text())]
    codes |= {code for cell in re.findall(r"^\| \d{3}[\d, ]* \|(.*?)\|", table, re.M) for code in re.findall(r"`(\w+)`", cell)}
    assert len(codes) > 50
    assert codes - {each["reason"] for each in labels(today.router([today.engine()]), "cairn_router_refused_total")} == set()


def test_waves_of_errors_add_no_series(today):
    engine = MockEngine()
    router = today.router([engine], queue={"wait_for_engine_ms": 0})
    before = {name: series(router, name) for name in FIXED_SETS}
    body = {"model": "m", "prompt": "a", "input": "a", "messages": [{"role": "user", "content": "a"}]}
    for status in (200, 400, 429, 503, 500):
        for path in ("/v1/completions", "/v1/chat/completions", "/v1/responses", "/v1/embeddings", "/score", "/invocations"):
            engine.routes[path] = lambda _, status=status: Reply(status, {})
            post(router.url + path, body)
            post(router.url + path, {**body, "model": "unknown"})
    for name, old in before.items():
        now = series(router, name)
        assert now.keys() == old.keys()
        assert now != old or "retries" in name, name
