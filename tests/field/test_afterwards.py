"""An operator asks what has happened, and whether a host may stop."""

import json
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

from client_names import key_of, tenants
from mock_engine import MockEngine, Reply
from roles import Role
from test_maintenance import BODY, SHORT_LEASE, agent_on, cairn, done, draining, line_with, status
from testkit import Port, wait_until


def test_finding_is_logged_when_it_begins(today):
    engines = [today.engine(), today.engine()]
    router = today.router(engines)
    engines[0].role.kill()
    wait_until(
        "the log names the engine",
        lambda: any("a finding began" in line and engines[0].url in line for line in router.role.text().splitlines()),
    )


def events(bed, index):
    return json.loads(done(bed, index, "history", "--json"))["events"]


def test_history_has_a_lasting_finding_once_and_without_its_routers(today):
    index, engines = today.index(feature_level_delay_s=0), [today.engine(), today.engine()]
    agent_on(today, index, "gpu-1", engines)
    routers = [today.router_of(index, engines) for _ in range(2)]
    engines[0].role.kill()

    def of_check():
        return [event for event in events(today, index) if event["check"] == "health_check"]

    [began] = wait_until("the finding is listed", of_check, pause=1)
    assert (began["kind"], began["count"]) == ("finding_began", 1) and engines[0].url in began["detail"]
    for router in routers:
        router.role.kill()
    assert "finding began [health_check]" in done(today, index, "history", "--since", "1h")
    assert "finding" not in done(today, index, "history", "--changes")


def test_lost_engines_are_a_warning_unless_they_were_drained(today):
    index = today.index(feature_level_delay_s=0, lease_ms=SHORT_LEASE["lease_ms"], lease_grace_ms=3_000)
    kept, drained, lost = engines = [MockEngine() for _ in range(3)]
    agents = [agent_on(today, index, f"gpu-{number}", [engine], events="off") for number, engine in enumerate(engines)]
    router = today.router_of(index, engines)
    done(today, index, "drain", drained.url)
    for agent in agents[1:]:
        agent.kill()

    def warnings(of):
        return [found["problem"] for found in of.status()["findings"] if found["check"] == "engines_lost"]

    [problem] = wait_until("the loss is reported", lambda: warnings(router))
    assert "lost 1 of its engines" in problem and lost.url in problem and drained.url not in problem
    assert "[engines_lost]" in cairn(today, index, "doctor", "--router", router.url).stdout
    assert f"engines lost (1) in pool m: {lost.url}" in done(today, index, "history")

    restarted = today.router_of(index, [kept])
    assert warnings(restarted) == [problem]
    agent_on(today, index, "gpu-2", [lost], events="off")
    wait_until("the warning ends with the engine's return", lambda: not warnings(restarted))


def test_dry_run_counts_each_role(today):
    index, engines = today.index(), [today.engine() for _ in range(3)]
    roles = ("prefill", "decode", "decode")
    today.agent(index, [{"url": engine.url, "role": role} for engine, role in zip(engines, roles, strict=True)])
    router = today.router_of(index, engines)
    assert router.complete({"prompt": [7] * 2_000, "max_tokens": 2}).status == 200

    def supplies(engine):
        tried = cairn(today, index, "drain", engine.url, "--dry-run", "--json", "--router", router.url)
        return [(supply["kind"], supply["remaining"], supply["is_need_known"]) for supply in json.loads(tried.stdout)["supplies"]]

    wait_until("the need of each role is known", lambda: ("decode engines", 1, True) in supplies(engines[1]), pause=0.5)
    assert ("prefill engines", 0, True) in supplies(engines[0])


def test_report_counts_invalid_requests_of_each_tenant(today):
    engine = MockEngine()
    router = today.router([engine], tenant=tenants(today.folder))
    assert router.complete(BODY, headers=key_of("a")).status == 200
    assert router.complete(BODY | {"prompt": [7] * 40_000}, headers=key_of("a")).status == 400
    assert router.complete(BODY | {"model": "absent"}, headers=key_of("a")).status == 404
    engine.routes["/v1/completions"] = lambda _: Reply(400, {"error": {"message": "no"}})
    assert router.complete(BODY, headers=key_of("a")).status == 400

    def sums():
        rows = json.loads(today.run("report", "--json", "--router", router.url))["traffic"]["by_tenant"]
        return [sum(row[key] for row in rows) for key in ("requests", "invalid", "failed")]

    wait_until("the report has all four", lambda: sums() == [4, 3, 0])


def test_request_that_is_rejected_unread_counts_under_its_tenant(today):
    router = today.router([MockEngine()], tenant=tenants(today.folder), max_body_bytes=2_000)
    assert router.complete(BODY | {"prompt": [7] * 2_000}, headers=key_of("b")).status == 413

    def rows():
        by_tenant = json.loads(today.run("report", "--json", "--router", router.url))["traffic"]["by_tenant"]
        return [(row["tenant"], row["invalid"]) for row in by_tenant]

    assert wait_until("the report has the request", rows) == [("b", 1)]


def test_report_names_a_router_that_has_died(today):
    index, engine = today.index(), MockEngine()
    agent_on(today, index, "gpu-1", [engine])
    alive, dead = (today.router_of(index, [engine]) for _ in range(2))
    wait_until("the routers know each other", lambda: "by 2 routers" in today.run("report", "--router", alive.url))
    dead.role.kill()
    wait_until("the router is gone", lambda: f"{dead.url}, which has been silent" in today.run("report", "--router", alive.url), pause=1)
    assert json.loads(today.run("report", "--json", "--router", alive.url))["missing_routers"] == [dead.url]


def test_history_and_report_take_a_period(today):
    index, engine = today.index(), MockEngine()
    agent_on(today, index, "gpu-1", [engine])
    wait_until("the engine is known", lambda: today.workers(index))
    done(today, index, "drain", engine.url)
    earlier, later = ((datetime.now(UTC) + timedelta(hours=hours)).isoformat() for hours in (-1, 1))
    assert "drain" in done(today, index, "history", "--since", earlier, "--until", later)
    assert "no change in this period" in done(today, index, "history", "--since", "yesterday 0:00", "--until", earlier)
    assert "before --until" in cairn(today, index, "history", "--since", "1h", "--until", "2h").stderr

    report = today.start("report", ["report", "--router", f"http://{today.nowhere}", "--since", "2h", "--until", "1h"])
    assert report.wait() == 1 and "--prometheus" in report.text()


def test_dry_run_and_wait_count_the_majority_and_its_loss_is_named(today):
    ports = [Port(f"127.0.0.{n}") for n in (1, 2, 3)]
    members = [{"id": n, "address": str(port)} for n, port in enumerate(ports, 1)]
    index, engines = str(ports[0]), [MockEngine(), MockEngine()]
    with ExitStack() as running:
        nodes = []
        for n, port in enumerate(ports, 1):
            settings = {
                "cluster": "c",
                "node_id": n,
                "listen": str(port),
                "initial_members": members,
                "data_dir": str(today.folder / str(n)),
            }
            nodes.append(Role(today.program, "index", f"node-{n}", settings, today.folder))
            running.callback(nodes[-1].kill)
        for host, engine in zip(("gpu-1", "127.0.0.2"), engines, strict=True):
            agent_on(today, index, host, [engine])
        router = today.router_of(index, engines)

        def roles():
            return sorted(member["role"] for member in status(today, index)["members"])

        wait_until("all nodes vote", lambda: roles() == ["follower", "follower", "leader"])
        assert "index nodes: 2 remaining, 2 needed" in done(today, index, "drain", "--host", "127.0.0.3", "--dry-run")
        done(today, index, "drain", engines[0].url, "--dry-run")
        nodes[2].kill()
        wait_until("the node is missed", lambda: roles() == ["follower", "leader", "unreachable"])

        tried = cairn(today, index, "drain", "--host", "127.0.0.2", "--dry-run")
        assert tried.returncode == 1 and line_with(tried.stdout, "index nodes").startswith("TOO FEW") and not draining(today, index)
        waited = cairn(today, index, "drain", "--host", "127.0.0.2", "--wait", "--router", router.url)
        assert waited.returncode == 0 and "may stop" in waited.stdout and "warning: too few index nodes" in waited.stderr

        nodes[1].kill()
        wait_until("both nodes are missed", lambda: roles().count("unreachable") == 2)
        failed = cairn(today, ",".join(map(str, ports)), "drain", engines[0].url)
        assert failed.returncode == 1 and "lost its majority" in failed.stderr and str(ports[1]) in failed.stderr
