"""A cluster whose first index node or first router is gone."""

import json
import signal
from contextlib import ExitStack

import client
from mock_engine import MockEngine
from roles import Role
from test_trial import LONG, Trial, cluster
from testkit import Port, wait_until


def test_roles_learn_added_index_nodes_and_keep_them(today):
    ports, engine = [Port() for _ in range(3)], MockEngine()
    members = [{"id": n, "address": str(port)} for n, port in enumerate(ports, 1)]
    index = [f"http://{ports[0]}"]
    with ExitStack() as running:

        def start(role, name, **settings):
            started = Role(today.program, role, name, {"data_dir": str(today.folder / name), **settings}, today.folder)
            running.callback(started.kill)
            return started

        def node(n):
            return start("index", f"node-{n}", cluster="c", node_id=n, listen=str(ports[n - 1]), initial_members=members[:n])

        def agent_and_router():
            agent = start("agent", "agent", index=index, engine=[{"url": engine.url}], metrics={"listen": str(agent_port)})
            return agent, start("router", "router", index=index, listen="127.0.0.1:0")

        def use_added_nodes(router):
            view, agent = client.get(f"{router}/cairn/status").json()["view"], client.get(f"http://{agent_port}/status").json()
            return view["state"] == "current" and agent["index_connected"] and {view["node"], agent["index_node"]} <= added

        agent_port, added = Port(), {str(port) for port in ports[1:]}
        first, roles, forgetful = node(1), agent_and_router(), today.router_of(str(ports[0]), [])
        for n in (2, 3):
            node(n)
            wait_until("the node votes", lambda n=n: today.run("members", "--index", index[0]).count("follower") == n - 1, pause=0.5)
        for file in (today.folder / name / "index-members" for name in ("agent", "router")):
            wait_until("the role has saved both nodes", lambda file=file: file.exists() and added <= set(file.read_text().split()))
        wait_until("the router without data_dir warns", lambda: forgetful.status()["config_warnings"])
        assert "forgets at a restart" in today.run("doctor", "--index", index[0], "--router", forgetful.url)

        first.kill()
        wait_until("running roles switch", lambda: use_added_nodes(forgetful.url), pause=0.2)
        for role in roles:
            role.kill()
        _, router = agent_and_router()
        wait_until("restarted roles find the index", lambda: use_added_nodes(router.ready["http"]), pause=0.2)


def test_commands_work_without_the_first_router(today):
    """test_deployment.py covers `drain`."""
    _, routers = cluster(today, [MockEngine(), MockEngine()], 2)
    port, body = Port(), {"model": "m", "prompt": list(range(100, 200)), "max_tokens": 1}
    dead = f"http://{port}"
    named = "--router", f"{dead}, {routers[0].url},{routers[1].url},"

    recorder = today.start("record", ["record", *named, "--json", "-o", str(today.folder / "trace")])
    wait_until("the recording runs", lambda: "recording for" in recorder.text())
    assert routers[1].complete(body, {"x-request-id": "mine"}).status == 200
    recorder.signal(signal.SIGINT)
    assert dead in " ".join(json.loads(recorder.first_line())["fleet"]["doubts"])

    for which in (["--last"], ["--request", "mine"]):
        assert "100 prompt tokens" in today.run("explain", *which, *named)
    assert len(json.loads(today.run("top", "--json", *named))["workers"]) == 2
    assert json.loads(today.run("report", "--json", *named))["missing_routers"] == [dead]
    trial = Trial(today, routers, "round-robin", "--router", dead, *LONG)
    wait_until("the trial has checked the routers", lambda: "watching the traffic" in trial.process.text())
