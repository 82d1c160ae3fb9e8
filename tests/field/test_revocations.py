"""A key or token that was revoked stays revoked: through old copies of a file, restores, restarts and open connections."""

import json
import os
import random
import shutil
import socket
import subprocess
import time
from pathlib import Path

import client
import pytest
from applied import Cluster
from mock_engine import MockEngine
from roles import toml
from slow_link import SlowLink
from test_apply import bearer, statuses
from test_names import problems, tenant
from testkit import HANG_SECONDS, wait_until

SEEDS = range(*map(int, os.environ.get("CAIRN_DRAWN_REVOCATIONS", "0:3").split(":")))
OLD, NEW = "0a" * 32, "1b" * 32


@pytest.fixture
def cluster(today):
    return Cluster(today)


def save(cluster):
    backup = cluster.bed.folder / "backup"
    assert cluster.run("index", "snapshot", "save", backup).returncode == 0
    return backup


def await_report(cluster, router):
    wait_until("the router has noticed", lambda: "as after a restore" in problems(router, "cluster_configuration"), pause=0.2)
    wait_until("the index has heard that", lambda: "as after a restore" in cluster.run("status", "--json").stdout, pause=0.2)


def test_old_file_brings_no_key_back_without_the_option(today, cluster):
    [router], (a, kept), (b, revoked) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    cluster.apply(tenant=[a])
    for stale in (b, b | {"name": "renamed"}):
        for options in ([], ["--dry-run"], ["--readmit", "a"]):
            done = cluster.try_apply({"tenant": [a, stale], "queue": {"target_ttft_ms": 5_000}}, *options)
            assert done.returncode == 1 and f"--readmit {stale['name']}" in done.stderr, done
    assert statuses(router, kept, revoked) == [200, 401]
    cluster.apply("--readmit", "b", tenant=[a, b])
    assert not cluster.apply(tenant=[a, b])["is_new"] and statuses(router, revoked) == [200]


def test_rollback_and_move_revoke_nothing_for_good(today, cluster):
    [router], (a, _), (b, key) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a])
    cluster.apply(tenant=[a, b])
    assert cluster.run("apply", "--rollback", 1).returncode == 0 and statuses(router, key) == [401]
    for name in ("b", "moved", "b"):
        cluster.apply(tenant=[a, b | {"name": name}])
        assert statuses(router, key) == [200]


def test_key_that_was_appended_without_a_line_end_locks_nobody_out(today, cluster):
    a, _ = tenant(today, "a")
    cluster.apply(tenant=[a])
    with (today.folder / "a").open("a") as file:
        file.write(f"{NEW}\n")
    done = cluster.try_apply({"tenant": [a]})
    assert done.returncode == 1 and "a line of its own" in done.stderr


def test_new_key_may_begin_with_a_key_that_stays(today, cluster):
    [router], (a, key) = cluster.serving("one"), tenant(today, "a")
    cluster.apply(tenant=[a])
    first = (today.folder / "a").read_text().strip()
    (today.folder / "a").write_text(f"{first}\n{first}-2027\n")
    cluster.apply(tenant=[a])
    assert statuses(router, key, bearer(f"{first}-2027")) == [200, 200]


def test_backup_of_the_last_release_brings_no_key_back(today, released):
    cluster, (a, kept), (b, revoked) = Cluster(released), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    backup = save(cluster)
    cluster.node.stop()
    cluster.bed = today
    cluster.settings["feature_level_delay_s"] = 0
    cluster.start_node()
    [router] = cluster.serving("one")
    wait_until("the level has risen", lambda: json.loads(cluster.run("status", "--json").stdout)["feature_level"] >= 4, pause=0.5)
    cluster.apply(tenant=[a])

    del cluster.settings["feature_level_delay_s"]
    cluster.restore(backup)
    cluster.apply(tenant=[a])
    assert "--readmit b" in cluster.try_apply({"tenant": [a, b]}).stderr
    assert statuses(router, kept, revoked) == [200, 401]


def test_restore_brings_no_key_back(today, cluster):
    (running, stopped), (a, kept), (b, revoked) = cluster.serving("one", "two"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    backup = save(cluster)
    stopped.role.stop()
    cluster.apply(tenant=[a])
    cluster.restore(backup)
    await_report(cluster, running)

    starting = cluster.serving("two", "three")
    for router in starting:
        await_report(cluster, router)
    assert [statuses(router, kept, revoked) for router in (running, *starting)] == [[200, 401], [503, 503], [503, 503]]
    assert "--accept-backup-keys" in cluster.run("apply", "--rollback", 1).stderr
    assert "--readmit b" in cluster.try_apply({"tenant": [a, b]}).stderr
    assert cluster.run("apply", "--rollback", 1, "--accept-backup-keys").returncode == 0
    assert [statuses(router, kept, revoked) for router in (running, *starting)] == [[200, 401]] * 3


@pytest.mark.parametrize("loss", ["restore", "older directory", "rebuild"])
def test_apply_after_a_loss_remembers_what_only_routers_knew(today, cluster, loss):
    [router], (a, revoked), (b, later), (c, _) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b"), tenant(today, "c")
    cluster.apply(tenant=[a, c])
    backup = save(cluster)
    cluster.node.stop()
    shutil.copytree(today.folder / "index", today.folder / "copy")
    cluster.start_node()
    cluster.apply(tenant=[b, c])
    if loss == "restore":
        cluster.restore(backup)
    else:
        cluster.node.kill()
        shutil.rmtree(today.folder / "index")
        if loss == "older directory":
            (today.folder / "copy").rename(today.folder / "index")
        cluster.start_node()
    [new] = cluster.serving("two")
    await_report(cluster, router)
    assert statuses(new, revoked) == [503]

    cluster.apply(tenant=[c])
    for stale in (a, b):
        assert "--readmit" in cluster.try_apply({"tenant": [stale, c]}).stderr
    assert [statuses(each, revoked, later) for each in (router, new)] == [[401, 401]] * 2


def test_command_of_the_last_release_cannot_forget_a_revocation(cluster, released):
    cluster.apply()
    cluster.bed = released
    assert "too old" in cluster.try_apply({"queue": {"target_ttft_ms": 5_000}}).stderr


@pytest.mark.parametrize("fault", ["restart", "namesake"])
def test_apply_fails_while_a_router_is_cut_off(today, cluster, fault):
    link, (a, key) = SlowLink(cluster.index), tenant(today, "a")
    name = {"name": "edge"} if fault == "namesake" else {}
    own = {"follow": "cluster", "data_dir": str(today.folder / "far"), "operator_token_file": today.operator_token_file}
    far = today.router_of(link.address, [cluster.engine], **own, **name)
    today.router_of(cluster.index, [cluster.engine], **own | {"data_dir": str(today.folder / "near")}, **name)
    wait_until("both are listed", lambda: len(cluster.apply(tenant=[a])["routers"]) == 2, pause=0.5)

    link.delay_s = HANG_SECONDS
    if fault == "restart":
        cluster.node.kill()
        cluster.start_node()
    else:
        far.role.kill()
    done = cluster.try_apply({}, "--timeout", "2s")
    assert done.returncode == 1 and far.url in done.stderr, done
    assert fault != "restart" or statuses(far, key) == [200]


def test_router_that_stopped_in_order_needs_the_index_once(today, cluster):
    [router], (a, kept), (b, revoked) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    router.role.stop()
    cluster.apply(tenant=[a])
    cluster.node.kill()
    router = cluster.router("one")
    wait_until("the finding", lambda: "left-cluster" in problems(router, "cluster_configuration"), pause=0.5)
    assert statuses(router, kept, revoked) == [503, 503]

    cluster.start_node()
    wait_until("it serves", lambda: statuses(router, kept, revoked) == [200, 401])
    wait_until("the router has saved its engines", (today.folder / "one/engines.commands").exists)
    cluster.node.kill()
    wait_until("it has noticed", lambda: "misses revoked keys" in problems(router, "cluster_configuration"), pause=0.5)
    router.role.stop()
    router = cluster.router("one")
    wait_until("it serves without the index", lambda: statuses(router, kept, revoked) == [200, 401])


def test_router_that_stopped_tells_an_older_index_its_revocations(today, cluster):
    [router], (a, kept), (b, revoked) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    cluster.node.stop()
    shutil.copytree(today.folder / "index", today.folder / "copy", ignore=shutil.ignore_patterns("routers"))
    cluster.start_node()
    cluster.apply(tenant=[a])
    router.role.stop()
    cluster.node.kill()
    shutil.rmtree(today.folder / "index")
    (today.folder / "copy").rename(today.folder / "index")
    cluster.start_node()
    [router] = cluster.serving("one")
    await_report(cluster, router)
    assert "--readmit b" in cluster.try_apply({"tenant": [a, b]}).stderr
    cluster.apply(tenant=[a])
    assert statuses(router, kept, revoked) == [200, 401]


def test_router_that_crashed_long_ago_fails_only_revocations(today, cluster):
    [router], (a, _), (b, _) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a])
    # The node saves its routers when one has another version.
    router.role.kill()
    cluster.node.kill()
    os.utime(today.folder / "index/routers", (0, time.time() - 86_400))
    cluster.start_node()
    assert cluster.apply(tenant=[a, b])["routers"] == []

    for _ in range(2):
        done = cluster.try_apply({"tenant": [b]})
        assert done.returncode == 1 and f"--forget-router '{router.url} on " in done.stderr, done
    cluster.apply("--forget-router", router.url, tenant=[b])
    assert router.url in cluster.run("history").stdout
    cluster.node.kill()
    cluster.start_node()
    assert cluster.apply()["routers"] == []


class History:
    """An operator with many old copies of one key file, and with bad luck."""

    def __init__(self, cluster, draw):
        self.cluster, self.draw = cluster, draw
        self.routers = cluster.serving("0")
        self.copies, self.revoked, self.made = [], set(), 0
        self.valid = set()
        self.rotate()
        self.backup = save(cluster)

    def apply(self, keys):
        (self.cluster.bed.folder / "keys").write_text("\n".join(keys))
        done = self.cluster.try_apply({"tenant": [{"name": "a", "api_key_file": "keys"}]})
        assert done.returncode == int(bool(keys & self.revoked)), done
        if done.returncode == 0:
            self.revoked |= self.valid - keys
            self.valid = keys
            self.copies.append(keys)
            assert all(statuses(router, bearer(key)) == [200] for router in self.routers for key in keys)

    def rotate(self):
        self.made += 1
        self.apply({key for key in sorted(self.valid) if self.draw.random() < 0.3} | {f"{self.made:064}"})

    def apply_old_copy(self):
        self.apply(self.draw.choice(self.copies))

    def roll_back(self):
        self.cluster.run("apply", "--rollback", 1)

    def restore(self):
        self.cluster.restore(self.backup)
        await_report(self.cluster, self.routers[0])

    def add_router(self):
        self.routers += self.cluster.serving(str(len(self.routers)))

    def step(self):
        self.draw.choice([self.rotate, self.rotate, self.apply_old_copy, self.roll_back, self.restore, self.add_router])()
        assert all(statuses(router, bearer(key)) != [200] for router in self.routers for key in self.revoked)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_router_admits_a_revoked_key_again(cluster, seed):
    history = History(cluster, random.Random(seed))
    history.rotate()
    for _ in range(7):
        history.step()
    history.apply_old_copy()
    history.rotate()
    assert history.revoked


def test_commented_engine_key_admits_nobody(today):
    file = today.folder / "engine-key"
    file.write_text(f"{OLD}\n")
    router = today.router([MockEngine()], engine_api_key_file=str(file))
    assert statuses(router, bearer(OLD)) == [200]
    file.write_text(f"#{OLD}\n")
    wait_until("the key ends", lambda: statuses(router, bearer(OLD)) == [401])
    assert statuses(router, bearer(f"#{OLD}")) == [401]


def token_files(bed, *roles):
    for role in roles:
        (bed.folder / f"{role}-token").write_text(f"token-of-{role:0>32}")
    return {f"{role}_token_file": str(bed.folder / f"{role}-token") for role in roles}


def test_removed_token_ends_its_feed_and_an_agents_token_loads_no_adapter(today):
    index, engine = today.index(security=token_files(today, "cluster", "agent", "router")), MockEngine()
    loads = []
    engine.routes["/v1/load_lora_adapter"] = lambda request: loads.append(request) or engine.routes["/health"](request)

    def router_with(role, engines):
        (today.folder / f"own-{role}").write_text((today.folder / f"{role}-token").read_text())
        security = {"router_token_file": str(today.folder / f"own-{role}")}
        return today.router(engines, index=[f"http://{index}"], security=security)

    router, theirs = router_with("router", [engine]), MockEngine(routes={"/v1/load_lora_adapter": engine.routes["/health"]})
    assert client.post(f"{router_with('agent', [theirs]).url}/v1/load_lora_adapter", {"lora_name": "a", "lora_path": "/a"}).status == 200
    assert client.post(f"{router_with('cluster', [theirs]).url}/v1/load_lora_adapter", {"lora_name": "b", "lora_path": "/b"}).status == 200
    wait_until("a router's adapter arrives", lambda: loads)
    assert {request.json()["lora_name"] for request in loads} == {"b"}

    def hears_others():
        return client.get(f"{router.url}/cairn/routers").json()["routers"] is not None

    wait_until("the router follows the index", hears_others)
    (today.folder / "router-token").write_text(NEW)
    wait_until("its feed ends", lambda: not hears_others())
    (today.folder / "own-router").write_text(NEW)
    wait_until("it follows with the new token", hears_others)


def test_removed_password_ends_its_connections_to_a_tier(today):
    file = today.folder / "password"
    file.write_text(f"{OLD}\n{NEW}\n")
    address = today.nowhere
    today._role(today.program, "tier", {"listen": address, "memory_mib": 64, "user": [{"name": "default", "password_file": str(file)}]})

    def connect(password):
        connection = socket.create_connection(("127.0.0.1", int(address.split(":")[1])), HANG_SECONDS)
        connection.sendall(f"*2\r\n$4\r\nAUTH\r\n$64\r\n{password}\r\n".encode())
        assert connection.recv(64) == b"+OK\r\n"
        return connection

    def is_served(connection):
        try:
            connection.sendall(b"*1\r\n$6\r\nDBSIZE\r\n")
            return connection.recv(64).startswith(b":")
        except ConnectionError:
            return False

    with connect(OLD) as old, connect(NEW) as new:
        assert is_served(old)
        file.write_text(NEW)
        wait_until("the old connection ends", lambda: not is_served(old))
        assert is_served(new)


def test_index_of_a_closed_cairn_up_needs_a_token(today):
    a, _ = tenant(today, "a")
    file = today.folder / "fleet.toml"
    file.write_text(f'[[tenant]]\nname = "a"\napi_key_file = "{a["api_key_file"]}"\n')
    small = ["--index-nodes", "1", "--routers", "1", "--engines", "sim:1", "--port", "0", "--data", str(today.folder / "up")]
    ready = json.loads(today.start("up", ["up", "--json", "--apply", str(file), *small]).first_line())
    command = [today.program, "apply", file, "--index", ready["index"][0]]
    for options, code in ([], 1), (["--token-file", ready["operator_token_file"]], 1), (["--token-file", ready["apply_token_file"]], 0):
        # An unchanged file would need no right to apply.
        file.write_text(file.read_text() + "weight = 2\n" * (not options))
        assert subprocess.run([*command, *options], capture_output=True, timeout=HANG_SECONDS, check=False).returncode == code, options


def test_cairn_up_starts_after_a_kill_and_can_readmit(today):
    (a, _), (b, _), file = tenant(today, "a"), tenant(today, "b"), today.folder / "fleet.toml"
    small = ["--index-nodes", "1", "--engines", "sim:1", "--port", "0", "--data", str(today.folder / "up")]
    for section, options in (a, ["--routers", "2"]), (b, ["--routers", "1"]), (a, ["--routers", "1", "--readmit", "a"]):
        file.write_text(toml({"tenant": [section]}))
        up = today.start("up", ["up", "--json", "--apply", str(file), *small, *options])
        pids = json.loads(up.first_line())["pids"]
        up.kill()
        for pid in pids.values():
            wait_until("its process has ended", lambda pid=pid: not is_running(pid))


def is_running(pid):
    try:
        return "zombie" not in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
