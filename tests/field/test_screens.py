"""What the console, the dashboard and `cairn status` say after an engine has died."""

import json
import re

from client import connect, get
from test_model import SLOW_STEPS, request, series, users
from testkit import ROOT

# The series that count as failures.
FAILURES = re.compile(r'(cairn_router_\w+)\{(status|reason)=~\\?"([^"\\]+)')


def counted_by(query, router):
    selected = set(FAILURES.findall(query))
    return sum(
        count for name, label, values in selected for key, count in series(router, name).items() if re.search(f'{label}="({values})"', key)
    )


def test_console_dashboard_and_alert_count_the_same_failures(today):
    engine = today.engine(timing=SLOW_STEPS)
    router = today.router([engine], queue={"wait_for_engine_ms": 0})
    assert router.complete(request(20, 1)).status == 200
    assert router.complete({"model": "unknown", "prompt": "a"}).status == 404
    connection = connect(router.url)
    connection.request("POST", "/v1/completions", json.dumps(request(20, 10_000)), {"connection": "close"})
    with connection.getresponse() as stream:
        assert stream.readline().startswith(b"data:")
        engine.role.kill()
        assert b"upstream_cut" in stream.read()
    assert router.complete(request(20, 1)).status >= 500

    def shown():
        samples = get(f"{router.url}/cairn/history").json()["samples"]
        return [sum(sample[key] for sample in samples) for key in ("requests", "failures")]

    today.eventually("the history has all requests", 0, lambda: shown()[0] == 4)
    assert shown() == [4, 2]
    panels = json.loads((ROOT / "deploy/grafana/cairn.json").read_text())["panels"]
    [panel] = [panel for panel in panels if panel["title"] == "Without failure"]
    alert = (ROOT / "deploy/prometheus/alerts.yml").read_text().partition("alert: CairnRequestsFailing")[2].partition("for:")[0]
    assert counted_by(panel["targets"][0]["expr"], router) == counted_by(alert, router) == 2


def test_status_advises_no_removal_that_leaves_a_role_empty(today):
    prefill, *decode = engines = [today.engine(timing=SLOW_STEPS) for _ in range(3)]
    index = today.index()
    today.agent(index, [{"url": engine.url, "role": "prefill" if engine is prefill else "decode"} for engine in engines])
    router = today.router_of(index, engines, drain_grace_ms=0)

    def named():
        return [each["engine_url"] for each in json.loads(today.run("status", "--json", "--index", index))["least_used"]]

    with users(router, 4, lambda: request(200, 10)):
        [least] = today.eventually("an engine is named", 0, named, pause=0.5)
        assert least != prefill.url
        next(engine for engine in decode if engine.url != least).role.kill()
        today.eventually("no engine is named", 0, lambda: not named(), pause=0.5)


def test_status_advises_no_removal_while_an_engine_hangs(today):
    engines = [today.engine(timing=SLOW_STEPS) for _ in range(3)]
    index = today.index()
    today.agent(index, [{"url": engine.url} for engine in engines])
    router = today.router_of(index, engines, drain_grace_ms=0)

    def named():
        return json.loads(today.run("status", "--json", "--index", index))["least_used"]

    with users(router, 6, lambda: request(200, 10, stream=False)):
        today.eventually("an engine is named", 0, named, pause=0.5)
        engines[0].control("/sim/hang")
        today.eventually("no engine is named", 0, lambda: not named(), pause=0.5)
        engines[0].role.kill()
