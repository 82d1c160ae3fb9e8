"""An operator drains engines and hosts, upgrades processes, and reads what others have changed."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from testkit import HANG_SECONDS, Port, version, wait_until

BODY = {"model": "m", "prompt": [7] * 40, "max_tokens": 1}
# The index forgets a worker this soon after its agent has stopped.
SHORT_LEASE = {"lease_ms": 4_000, "lease_grace_ms": 1_000}


def cairn(bed, index, *arguments):
    command = [bed.today, *arguments, "--index", index]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)


def done(bed, index, *arguments):
    """What a command prints that must succeed."""
    result = cairn(bed, index, *arguments)
    assert result.returncode == 0, result
    return result.stdout


def status(bed, index):
    return json.loads(done(bed, index, "status", "--json"))


def draining(bed, index):
    return {worker["engine_url"] for worker in status(bed, index)["workers"] if worker["draining"]}


def agent_on(bed, index, host, engines, **settings):
    return bed.agent(index, [{"url": engine.url, **settings} for engine in engines], agent={"id": host, "host": host})


def line_with(text, word):
    [line] = [line for line in text.splitlines() if word in line]
    return line


def test_drain_of_a_host_outlasts_its_reboot(today):
    index = today.index(**SHORT_LEASE)
    other, *rebooted = (today.engine() for _ in range(3))
    agent_on(today, index, "gpu-1", [other])
    agent = agent_on(today, index, "gpu-2", rebooted)
    router = today.router_of(index, [other, *rebooted], policy="round-robin")
    urls = {engine.url for engine in rebooted}
    said = done(today, index, "drain", "--host", "gpu-2", "--wait", "--router", router.url, "--author", "ann")
    assert set(said.splitlines()) == {f"{url} may stop" for url in urls}

    agent.kill()
    wait_until("the index forgets the workers", lambda: len(status(today, index)["workers"]) == 1)
    absent = status(today, index)["absent_drains"]
    assert {(each["engine_url"], each["host"], each["author"]) for each in absent} == {(url, "gpu-2", "ann") for url in urls}
    text = done(today, index, "status")
    assert line_with(text, rebooted[0].url).split()[1::2] == ["gpu-2", "ann"] and "--undo" in text
    assert "is absent, and accepts new requests" in done(today, index, "drain", rebooted[0].url, "--undo")

    agent = agent_on(today, index, "gpu-2", rebooted)
    wait_until("the router knows all engines", lambda: len(router.status()["workers"]) == 3)
    router.wait_for(rebooted[:1])
    assert draining(today, index) == {rebooted[1].url} and not router.reaches(rebooted[1:])

    agent.kill()
    wait_until("the index forgets them again", lambda: len(status(today, index)["workers"]) == 1)
    assert done(today, index, "drain", "--host", "gpu-2", "--undo").startswith(f"{rebooted[1].url} is absent")
    agent_on(today, index, "gpu-2", rebooted)
    router.wait_for(rebooted)


def test_last_engine_may_stop_only_if_forced_or_down(today):
    index, engines = today.index(), [today.engine(), today.engine()]
    agent_on(today, index, "gpu-1", engines)
    router = today.router_of(index, engines)
    wait = ["--wait", "--router", router.url]

    rejected = cairn(today, index, "drain", "--host", "127.0.0.1", *wait)
    assert rejected.returncode == 1 and "no other engine serves the model m" in rejected.stderr and "--force" in rejected.stderr
    assert not draining(today, index)
    assert "may stop" in done(today, index, "drain", engines[0].url, *wait)
    assert cairn(today, index, "drain", engines[1].url, *wait).returncode == 1
    assert router.complete(BODY).status == 200
    assert "may stop" in done(today, index, "drain", engines[1].url, *wait, "--force")

    engines[1].role.kill()
    wait_until("the index knows of it", lambda: any(worker["reason"] == "unreachable" for worker in status(today, index)["workers"]))
    assert "may stop" in done(today, index, "drain", engines[1].url, *wait)


def test_two_drains_at_once_never_stop_both_engines(today):
    index, engines = today.index(), [today.engine(), today.engine()]
    agent_on(today, index, "gpu-1", engines)
    router = today.router_of(index, engines)
    with ThreadPoolExecutor() as operators:
        results = list(operators.map(lambda each: cairn(today, index, "drain", each.url, "--wait", "--router", router.url), engines))
    rejected = [result for result in results if result.returncode != 0]
    assert rejected, results
    assert all("no other engine serves" in result.stderr and "may stop" not in result.stdout for result in rejected), rejected


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], "required"),
        (["http://127.0.0.1:1", "--host", "gpu-1"], "cannot be used with"),
        (["--host", "gpu-1", "--rank", "0"], "cannot be used with"),
        (["--host", "gpu-1", "--force"], "--wait"),
        (["--host", "gpu-1"], "no engine is on the host"),
    ],
)
def test_drain_without_a_clear_target_is_rejected(today, arguments, expected):
    result = cairn(today, today.index(), "drain", *arguments)
    assert result.returncode != 0 and expected in result.stderr, result


def test_status_names_the_release_of_each_process(today):
    index, engine = today.index(feature_level_delay_s=1), today.engine()
    agent_on(today, index, "gpu-1", [engine])
    router = today.router_of(index, [engine])
    expected = [{"release": version(), "index_nodes": 1, "routers": 1, "agents": 1}]
    wait_until("all have reported", lambda: status(today, index)["releases"] == expected)
    # A router's first report may precede the search for its own address.
    wait_until("the router has named its URL", lambda: router.url in done(today, index, "status"))
    text = wait_until("the level has risen", lambda: "feature level 4 of 4" in (text := done(today, index, "status")) and text)
    assert line_with(text, "releases:") == f"releases: {version()} on 1 index node, 1 router, 1 agent"
    assert line_with(text, router.url).split()[2:] == [version(), "file", "-", "connected"]
    assert line_with(text, f"{engine.url}#0").endswith(version())
    assert line_with(done(today, index, "members"), "leader").endswith(version())

    router.role.kill()
    wait_until("the router is marked", lambda: "silent for" in line_with(done(today, index, "status"), router.url))


def test_status_says_that_a_fleet_without_configuration_does_not_serve(today):
    index, engine = today.index(), today.engine()
    agent_on(today, index, "gpu-1", [engine])
    router = today.router_of(index, [], follow="cluster", data_dir=str(today.folder / "router"))
    wait_until("the router has reported", lambda: status(today, index)["routers"])
    assert router.complete(BODY).status == 503
    headline = done(today, index, "status").splitlines()[0]
    assert headline.startswith("The fleet isn't serving") and "cairn apply" in headline


def test_mixed_cluster_shows_what_holds_the_level_back(today, released):
    index, engine = today.index(), today.engine()
    agent_on(released, index, "gpu-1", [engine])
    router = released.router_of(index, [engine])
    wait_until("the router has reported", lambda: router.url in str(status(today, index)["routers"]))
    text = done(today, index, "status")
    assert re.search(rf"{version()} on 1 index node; [\d.]+ on 1 router", line_with(text, "releases:"))
    assert router.url in line_with(text, "feature level")
    drained = cairn(today, index, "drain", "--host", "gpu-1")
    assert drained.returncode == 0 and "forgets this drain" not in drained.stderr, drained


def test_each_change_has_one_entry_and_one_log_line(today):
    index, kept, retired = today.index(), today.engine(), today.engine(model="old")
    agent_on(today, index, "gpu-1", [kept])
    agent = today.agent(index, [{"url": retired.url}], agent={"id": "gpu-2"}, data_dir=str(today.folder / "gpu-2"))
    router = today.router_of(index, [kept, retired])
    port = Port()
    joining = {"cluster": "field", "node_id": 2, "join": True, "listen": str(port), "data_dir": str(today.folder / "joining")}
    today._role(today.program, "index", joining)

    author = "ann & bob"
    for change in (["drain", kept.url], ["drain", kept.url, "--undo"], ["policy", "m", "random"], ["members", "add", "2", str(port)]):
        done(today, index, *change, "--author", author)
    agent.stop()
    today.agent(index, [{"url": today.engine().url}], agent={"id": "gpu-2"}, data_dir=str(today.folder / "gpu-2"))
    wait_until("the router has lost the engine", lambda: retired.url not in str(router.status()["workers"]))
    wait_until("the model is retired", lambda: "retired old" in today.run("retire", "old", "--router", router.url, "--author", author))

    expected = [("drain", kept.url), ("drain", f"{kept.url} --undo"), ("policy", "m random")]
    expected += [("members", f"add 2 {port}"), ("retire", "old")]
    changes = json.loads(done(today, index, "history", "--json"))["changes"]
    assert [(each["author"], each["action"], each["detail"]) for each in changes] == [(author, *each) for each in expected]
    logs = "".join(log.read_text() for log in today.folder.glob("index-*.log"))
    lines = [line for line in logs.splitlines() if "an operator has changed the cluster" in line]
    assert len(lines) == len(expected)
    assert all(author in line and action in line and detail in line for line, (action, detail) in zip(lines, expected, strict=True))
    port.release()
