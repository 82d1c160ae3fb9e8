"""The healthy reference fleet is silent, and its figures agree with its clients'.

All tests share one fleet, and the last three change it. Prometheus has the alert rules as we ship them.
"""

import json
import re
import secrets
import time

import pytest
from agreement import Period
from reference_fleet import HOSTS, QUEUE, ROUTER_HOSTS, running_fleet
from testkit import ROOT, wait_until
from traffic import running_traffic

DASHBOARD = (ROOT / "deploy/grafana/cairn.json").read_text()
PANELS = {panel["title"]: panel["targets"] for panel in json.loads(DASHBOARD)["panels"] if "targets" in panel}
WINDOW_SECONDS = 30
# These metrics have no series before the first fault.
OF_FAULTS = {"cairn_router_findings", "cairn_agent_refused_total", "cairn_agent_directory_trouble"}
PANELS_OF_FAULTS = {"Errors per second", "Engines that failed", "Caches that weren't known exactly", "Faults"}
ALERTS = 'ALERTS{alertstate=~"%s"}'


def one(_):
    return 1


def prompt(exchange):
    return exchange.prompt_tokens


def cached(exchange):
    return exchange.cached_tokens


def output(exchange):
    return exchange.output_tokens


def has_slo(exchange):
    return exchange.workload.priority_class != "batch"


def meets_slo(exchange):
    slos = QUEUE | QUEUE["class_targets"].get(exchange.workload.priority_class, {})
    return has_slo(exchange) and exchange.ttft * 1e3 <= slos["target_ttft_ms"] and exchange.tpot * 1e3 <= slos["target_tpot_ms"]


# Each measure has the delay in seconds that a client may see in addition.
TTFT = (lambda exchange: exchange.ttft, 0.1)
TPOT = (lambda exchange: exchange.tpot, 0.01)
DURATION = (lambda exchange: exchange.ended - exchange.sent, 0.1)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with running_fleet(tmp_path_factory.mktemp("fleet")) as started:
        yield started


@pytest.fixture(scope="module")
def traffic(fleet):
    with running_traffic(fleet) as started:
        wait_until("the job has responses", lambda: any(not has_slo(each) for each in started.exchanges))
        # A rate needs a whole window of each series.
        time.sleep(WINDOW_SECONDS + 3)
        yield started


def soon(check):
    """Runs a check until it passes. A stall of the machine can separate the clients' times from the routers' for one window."""
    wait_until(check.__name__, lambda: check() or True, seconds=90, pause=2, ignore=(AssertionError,))


def assert_silent(fleet, traffic):
    """No alert has ever fired, and none would if this went on."""

    @soon
    def nothing_is_pending():
        assert fleet.prometheus.query(f"count_over_time({ALERTS % 'pending|firing'}[10s])") == [], fleet.doctor().text
        doctor = fleet.doctor()
        assert doctor.status == 0, doctor.text

    assert fleet.prometheus.query(f"count_over_time({ALERTS % 'firing'}[1h])") == []
    assert [each for each in traffic.exchanges if each.failure] == []


def series(fleet, title, target=0, **parameters):
    """What a panel shows."""
    query = re.sub(r"\$__rate_interval|\$__range|\b5m\b", f"{WINDOW_SECONDS}s", PANELS[title][target]["expr"])
    return fleet.prometheus.query(query, **parameters)


def rows(fleet, traffic, title, count, target=0):
    """The `count` values of a panel, each with the requests that it stands for."""
    end = time.time() - 2
    shown, period = series(fleet, title, target, time=end), Period.of(traffic, end - WINDOW_SECONDS, end)
    assert len(shown) == count, (title, shown)
    return [(value, period.labelled(labels)) for labels, value in shown]


def test_fleet_uses_all_its_features(fleet, traffic):
    @soon
    def each_has_been_used():
        for query in (
            'cairn_router_splits_total{reason="done"}',
            'cairn_router_saved_tier_tokens_total{tier="shared"}',
            'cairn_router_queue_requests{pool="chat"}',
        ):
            assert fleet.prometheus.query(f"{query} > 0"), query
        assert max(each.ttft for each in traffic.exchanges if not has_slo(each)) > 5, "the job waits too little to look like a fault"

    assert [value for _, value in fleet.prometheus.query("up")] == [1] * (2 * len(HOSTS) + len(ROUTER_HOSTS))


def test_all_users_share_one_connection_to_each_router(fleet, traffic):
    for router in traffic.routers:
        stats = [fleet.gateway.stat(f"cluster.{router}.upstream_{name}") for name in ("cx_total", "cx_http2_total", "rq_rx_reset")]
        assert stats == [1, 1, 0] and fleet.gateway.stat(f"cluster.{router}.upstream_rq_active") > 5


def test_fleet_is_silent(fleet, traffic):
    assert_silent(fleet, traffic)


def test_rules_and_panels_have_their_metrics(fleet, traffic):
    rules = [rule for group in fleet.prometheus.api("rules")["groups"] for rule in group["rules"]]
    assert [rule for rule in rules if rule["health"] != "ok"] == []
    named = set(re.findall(r"\bcairn_[a-z_]+", DASHBOARD + json.dumps(rules)))
    assert named - set(fleet.prometheus.api("label/__name__/values")) <= OF_FAULTS
    empty = {title for title, targets in PANELS.items() if not any([series(fleet, title, n) for n in range(len(targets))])}
    assert empty <= PANELS_OF_FAULTS
    assert [name for name in OF_FAULTS if f"`{name}`" not in (ROOT / "docs/metrics.md").read_text()] == []


def test_dashboard_counts_what_clients_got(fleet, traffic):
    @soon
    def counts_agree():
        for title, measure in [("Requests", one), ("Prompt tokens", prompt), ("Output tokens", output)]:
            for rate, period in rows(fleet, traffic, f"{title} per second by tenant", 4):
                period.check_sum(rate * WINDOW_SECONDS, measure)
        for title, count in [("SLO attainment", 1), ("SLO attainment by model and class", 3), ("SLO attainment by tenant", 3)]:
            for share, period in rows(fleet, traffic, title, count):
                period.check_share(share, meets_slo, has_slo)
        for rate, period in rows(fleet, traffic, "Prompt tokens saved per second", 3):
            period.check_sum(rate * WINDOW_SECONDS, cached)
        assert [series(fleet, title)[0][1] for title in ("Routers", "Without failure")] == [2, 1]


def test_dashboard_has_the_times_that_clients_saw(fleet, traffic):
    @soon
    def times_agree():
        for target, quantile in enumerate((0.5, 0.95)):
            [(seconds, period)] = rows(fleet, traffic, "Time to first token (TTFT)", 1, target)
            period.where(has_slo).check_quantile(seconds, quantile, *TTFT)
            [(seconds, period)] = rows(fleet, traffic, "Time per output token (TPOT)", 1, target)
            period.check_quantile(seconds, quantile, *TPOT)
        for name, measure in [("TTFT", TTFT), ("TPOT", TPOT), ("End-to-end", DURATION)]:
            for seconds, period in rows(fleet, traffic, f"{name} p95 by model and class", 4):
                period.check_quantile(seconds, 0.95, *measure)
        for seconds, period in rows(fleet, traffic, "TTFT p95 by tenant", 4):
            period.check_quantile(seconds, 0.95, *TTFT)


@pytest.mark.parametrize("router", [f"router-{host}" for host in ROUTER_HOSTS])
def test_console_has_its_routers_requests(fleet, traffic, router):
    def own(start, end):
        time.sleep(max(0, end + 1.5 - time.time()))
        return Period.of(traffic, start, end).where(lambda each: each.router == router)

    @soon
    def table_agrees():
        table = fleet.page(router, "/cairn/traffic?total=1")["rows"]
        period = own(0, time.time())
        assert len(table) == 4, table
        for row in table:
            part = period.labelled(row)
            for key, measure in [("requests", one), ("input_tokens", prompt), ("output_tokens", output)]:
                part.check_sum(row[key], measure)
            for key, measure in [("ttft", TTFT), ("tpot", TPOT), ("duration", DURATION)]:
                for percent in (50, 95):
                    part.check_quantile(row[f"{key}_p{percent}_ms"] / 1e3, percent / 100, *measure)

    @soon
    def charts_agree():
        history = fleet.page(router, "/cairn/history")
        samples, last = history["samples"], history["samples"][-1]
        period = own(0, last["at_ms"] / 1e3)
        for key, measure in [("reported_prompt_tokens", prompt), ("target_requests", has_slo), ("requests_in_time", meets_slo)]:
            period.check_sum(sum(sample[key] for sample in samples), measure)
        assert sum(sample["failures"] for sample in samples) == 0 and last["ttft_p50_ms"] is not None
        step = own((last["at_ms"] - history["step_ms"]) / 1e3, last["at_ms"] / 1e3)
        step.where(has_slo).check_quantile(last["ttft_p50_ms"] / 1e3, 0.5, *TTFT)


def test_console_counts_the_routers(fleet, traffic):
    @soon
    def one_other():
        assert [fleet.page(router, "/cairn/fleet")["other_routers"] for router in traffic.routers] == [1, 1]


def test_status_has_the_last_minute_of_both_routers(fleet, traffic):
    @soon
    def models_agree():
        models = fleet.json("status")["models"]
        # Routers sample their counters, and then send them to the index.
        period = Period.of(traffic, time.time() - 62, time.time() - 2, margin=5)
        assert {model["pool"]: model["engines"] for model in models} == {"chat": 3, "coder": 3}
        for model in models:
            part = period.labelled(model)
            part.check_sum(model["requests"], one)
            part.check_sum(model["prompt_tokens"], prompt)
            part.check_share(model["slo_attainment"], meets_slo, has_slo)
            part.check_share(model["reused"], cached, prompt)


@pytest.mark.parametrize("source", ["both routers", "one router", "Prometheus"])
def test_report_has_the_requests_of_both_routers(fleet, traffic, source):
    arguments = ["--prometheus", fleet.prometheus.url, "--since", f"{WINDOW_SECONDS}s"] if source == "Prometheus" else []
    variables = {"CAIRN_ROUTER": fleet.url("router-b")} if source == "one router" else {}

    @soon
    def accounts_agree():
        accounts, end = fleet.json("report", *arguments, **variables)["accounts"], time.time()
        period = Period.of(traffic, end - WINDOW_SECONDS if arguments else 0, end)
        assert len(accounts) == 3, accounts
        for account in accounts:
            part = period.labelled(account)
            for key, measure in [("requests", one), ("prompt_tokens", prompt), ("output_tokens", output)]:
                part.check_sum(account[key], measure)
            part.check_sum(account["saved_tokens"], cached)

    if arguments:
        end = int(time.time()) - 3
        dates = [time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at)) for at in (end - WINDOW_SECONDS, end)]
        accounts = fleet.json("report", *arguments[:2], "--since", dates[0], "--until", dates[1])["accounts"]
        assert len(accounts) == 3, accounts
        for account in accounts:
            Period.of(traffic, end - WINDOW_SECONDS, end).labelled(account).check_sum(account["requests"], one)


def test_explain_finds_a_request_of_either_router(fleet, traffic):
    for host in ROUTER_HOSTS:
        exchange = next(each for each in reversed(traffic.exchanges) if each.router == f"router-{host}")
        assert f"{exchange.prompt_tokens} prompt tokens" in fleet.cairn("explain", "--request", exchange.id).text.replace(",", "")


def test_trace_has_what_the_client_saw(fleet, traffic):
    if fleet.jaeger is None:
        pytest.skip("set JAEGER_BIN")
    trace = secrets.token_hex(16)
    exchange, _ = traffic.send(traffic.workloads["chat"], [{"role": "user", "content": "Hello"}], 20, trace)
    wait_until("Jaeger has the spans", lambda: {"router.request", "engine.request"} <= fleet.jaeger.spans(trace).keys(), pause=0.5)
    span = fleet.jaeger.spans(trace)["router.request"]
    assert (span["cairn.request_id"], span["cairn.tenant"], span["pool"]) == (exchange.id, "support", "chat")
    assert (int(span["gen_ai.usage.input_tokens"]), int(span["gen_ai.usage.output_tokens"])) == (exchange.prompt_tokens, 20)
    assert 0 < float(span["gen_ai.response.time_to_first_chunk"]) <= exchange.ttft


def test_new_slo_is_silent(fleet, traffic):
    fleet.apply(queue=QUEUE | {"target_ttft_ms": 30_000})

    @soon
    def routers_serve_with_it():
        assert [value for _, value in fleet.prometheus.query("cairn_router_configuration_version")] == [2, 2]
        assert [value for _, value in fleet.prometheus.query('cairn_router_ttft_slo_seconds{pool="coder"}')] == [30, 30]

    assert_silent(fleet, traffic)


def test_rolling_restart_is_silent(fleet, traffic):
    for host in HOSTS:
        fleet.restart(f"index-{host}")
        fleet.restart(f"agent-{host}")
    for host in ROUTER_HOSTS:
        traffic.routers.remove(f"router-{host}")
        # As in the chart, the stop follows a pause. A stopping router closes the connections whose request it hasn't read.
        time.sleep(1)
        fleet.restart(f"router-{host}")
        fleet.wait_for_routers()
        traffic.routers.append(f"router-{host}")
    assert_silent(fleet, traffic)


def test_scale_in_is_silent(fleet, traffic):
    drain = fleet.cairn("drain", fleet.url("chat-c"), "--wait", "--timeout", "40s")
    assert drain.status == 0, drain.text
    fleet.stop("chat-c")
    agent = fleet.settings["agent-c"]
    agent["engine"] = [engine for engine in agent["engine"] if engine["url"] != fleet.url("chat-c")]
    fleet.restart("agent-c")
    assert_silent(fleet, traffic)
