"""`cairn apply` gives all routers one configuration, and no fault opens a router or brings a key back."""

import json
import re
import shutil
import signal
import stat
import subprocess
import threading
import tomllib
from collections import Counter
from pathlib import Path

import client
import pytest
from applied import Cluster
from roles import toml
from test_names import ask, last_targets, listed, problems, tenant
from test_saved_changes import change
from testkit import wait_until


@pytest.fixture
def cluster(today):
    return Cluster(today)


def statuses(router, *keys):
    return [ask(router, "m", key).status for key in keys]


def salt(cluster, router, key):
    assert ask(router, "m", key).status == 200
    return cluster.engine.completions()[-1].json()["cache_salt"]


def bearer(text):
    return {"authorization": f"Bearer {text}"}


def test_router_answers_503_until_its_first_version(today, cluster):
    [router], (a, key) = cluster.serving("one"), tenant(today, "a")
    assert ask(router, "m").json()["error"]["code"] == "no_configuration"
    for path in ("/readyz", "/readyz?exclude=engines", "/v1/models", "/v1/unknown"):
        assert client.get(router.url + path).status == 503, path
    assert "no configuration yet" in problems(router, "cluster_configuration")
    assert cluster.apply(tenant=[a])["version"] == 1
    assert statuses(router, key, {}) == [200, 401] and client.get(f"{router.url}/readyz").status == 200
    assert not problems(router, "cluster_configuration")


def test_revocation_holds_at_all_routers_when_apply_returns(today, cluster):
    routers, (a, kept), (b, revoked) = cluster.serving("one", "two"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    assert [statuses(router, kept, revoked) for router in routers] == [[200, 200]] * 2
    result = cluster.apply(tenant=[a])
    assert [statuses(router, kept, revoked) for router in routers] == [[200, 401]] * 2
    assert result["changes"] == ["- tenant b"] and len(result["routers"]) == 2
    assert not cluster.apply(tenant=[a])["is_new"] and not cluster.findings(routers, "routers_differ")


def test_keys_stay_on_the_workstation(today, cluster):
    [router], (a, key) = cluster.serving("one"), tenant(today, "a")
    said = json.dumps(cluster.apply(tenant=[a])) + cluster.run("history", "--show").stdout + cluster.run("history").stdout
    assert statuses(router, key) == [200]
    stored = [file for name in ("index", "one") for file in (today.folder / name).rglob("*") if file.is_file()]
    secret = (today.folder / "a").read_text()
    assert secret not in said and not [file for file in [*stored, *today.folder.glob("*.log")] if secret.encode() in file.read_bytes()]
    for private in (today.folder / "one/configuration.json", today.folder / "index/log", today.folder / "index/snapshots"):
        assert stat.S_IMODE(private.stat().st_mode) & 0o077 == 0, private


def test_tenant_keeps_its_caches_but_a_deleted_name_does_not(today, cluster):
    a, key = tenant(today, "a")
    by_file = today.router([cluster.engine], tenant=[a])
    [router], before = cluster.serving("one"), salt(cluster, by_file, key)
    cluster.apply(tenant=[a])
    assert salt(cluster, router, key) == before
    first, second = (today.folder / "a").read_text(), "e5" * 32
    (today.folder / "a").write_text(second)
    [line] = cluster.apply(tenant=[a])["changes"]
    assert re.fullmatch(r"~ tenant a: 1 key added \(sha256:\w{6}\), 1 key revoked \(sha256:\w{6}\)", line)
    assert salt(cluster, router, bearer(second)) == before and statuses(router, key) == [401]
    cluster.apply()
    (today.folder / "a").write_text(first)
    cluster.apply("--readmit", "a", tenant=[a])
    assert salt(cluster, router, key) != before


def test_router_serves_its_tenants_until_it_restarts_to_follow(today, cluster):
    a, key = tenant(today, "a")
    router = today.router_of(cluster.index, [cluster.engine], tenant=[a], data_dir=str(today.folder / "one"))
    change(router, tenant=[], follow="cluster")
    wait_until("the finding", lambda: "because follow has changed" in problems(router, "unapplied_change"))
    assert statuses(router, key, {}) == [200, 401]


def test_no_apply_opens_a_router(today, cluster):
    [router], (a, _) = cluster.serving("one"), tenant(today, "a")
    cluster.apply()
    assert statuses(router, {}) == [200]
    cluster.apply(tenant=[a])
    assert cluster.run("apply", "--rollback", 1).returncode == 0
    [added] = cluster.serving("two")
    cluster.apply()
    assert [statuses(each, {}) for each in (router, added)] == [[401], [401]]
    assert "every client gets status 401" in problems(added, "cluster_configuration")


def test_pool_policy_does_not_end_another_routers_key_check(cluster):
    cluster.serving("one", policy="pass-through", pass_through_url=cluster.engine.url)
    cluster.apply()
    done = cluster.try_apply({"pool": [{"name": "m", "policy": "kv"}]})
    assert done.returncode == 1 and "keeps version 1" in done.stderr and "key check" in done.stderr


def test_rollback_is_a_new_version_with_the_present_keys(today, cluster):
    [router], (a, old_key), (b, deleted_key) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b], pool=[{"name": "m", "aliases": ["first"]}])
    (today.folder / "a").write_text("e5" * 32)
    cluster.apply(tenant=[a], pool=[{"name": "m", "aliases": ["second"]}])
    done = cluster.run("apply", "--rollback", 1)
    assert "version 3 is in force at 1 of 1 router" in done.stdout and "no key" in done.stdout, done
    assert statuses(router, bearer("e5" * 32), old_key, deleted_key) == [200, 401, 401]
    assert listed(router, bearer("e5" * 32)) == {"m", "first"}
    shown = [tomllib.loads(cluster.run("history", "--show", *number).stdout) for number in ([1], [])]
    assert shown == [{"tenant": [a, b], "pool": [{"name": "m", "aliases": ["first"]}]}] * 2
    changes = json.loads(cluster.run("history", "--json").stdout)["changes"]
    assert [(each["action"], each["version"]) for each in changes] == [("apply", number) for number in (1, 2, 3)]
    assert cluster.node.text().count("an operator has changed the cluster") == 3


def test_two_operators_do_not_overwrite_each_other_unnoticed(cluster):
    cluster.apply("--author", "ann", queue={"deadline_ms": 1_000})
    for options in ([], ["--replaces", 2]):
        done = cluster.try_apply({"queue": {"target_ttft_ms": 5}}, "--author", "bob", *options)
        assert done.returncode == 1 and "ann" in done.stderr and "--replaces 1" in done.stderr
        assert "deadline_ms unset (was 1000)" in done.stdout
    assert cluster.try_apply({"queue": {"target_ttft_ms": 5}}, "--author", "bob", "--dry-run").returncode == 0
    assert cluster.apply("--author", "bob", "--replaces", 1, queue={"target_ttft_ms": 5})["version"] == 2


def test_validation_needs_no_cluster_and_no_keys(today):
    # In a network of its own, the command can't find somebody else's index at the default address.
    isolated = ["unshare", "--user", "--net"]
    if subprocess.run([*isolated, "true"], check=False).returncode != 0:
        pytest.skip("needs user namespaces")
    file = today.folder / "fleet.toml"
    valid = toml({"tenant": [{"name": "a", "api_key_file": "/etc/cairn/a.key"}]})
    for text, fault in [
        (valid, None),
        (valid + "class = 'gold'", "queue.classes"),
        (valid + "wieght = 2", "weight"),
        ("listen = '127.0.0.1:1'", "[[tenant]]"),
        (valid + "api_key = 'sk-by-mistake'", "line 5"),
        ("", "empty"),
    ]:
        file.write_text(text.replace("\n", "\r\n"), "utf-16" if text else "utf-8")
        done = subprocess.run([*isolated, today.program, "apply", file, "--dry-run"], capture_output=True, text=True, check=False)
        assert (done.returncode, (fault or "No cluster") in done.stderr) == (int(bool(fault)), True), done
        assert "sk-by-mistake" not in done.stderr


def test_router_keeps_its_version_through_a_restart_without_the_index(today, cluster):
    [router], (a, kept), (b, revoked) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    cluster.apply(tenant=[a])
    wait_until("the router has saved its engines", (today.folder / "one/engines.commands").exists)
    cluster.node.kill()
    router.role.kill()
    router = cluster.router("one")
    wait_until("it serves", lambda: statuses(router, kept) == [200])
    assert statuses(router, revoked, {}) == [401, 401]
    wait_until("the finding", lambda: "misses revoked keys" in problems(router, "cluster_configuration"), pause=0.5)


def test_router_that_was_down_admits_no_revoked_key(today, cluster):
    [router], (a, kept), (b, revoked) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    router.role.stop()
    assert cluster.apply(tenant=[a])["routers"] == []
    router, seen = cluster.router("one"), set()
    wait_until("it serves", lambda: seen.update(statuses(router, revoked)) or statuses(router, kept) == [200], pause=0)
    assert seen <= {401, 503}


def test_apply_names_routers_that_do_not_follow_or_answer(today, cluster):
    good, frozen = cluster.serving("one", "two")
    by_file = today.router_of(cluster.index, [cluster.engine])
    today.router_of(cluster.index, [], training={"enabled": True})
    assert cluster.try_apply({}).returncode == 1
    frozen.role.signal(signal.SIGSTOP)
    try:
        done = cluster.try_apply({"queue": {"deadline_ms": 9_000}}, "--json", "--router", f"{good.url},http://{today.nowhere}")
    finally:
        frozen.role.signal(signal.SIGCONT)
    said = {each["router"].split()[0]: each["problem"] for each in json.loads(done.stdout)["routers"]}
    assert done.returncode == 1 and said.pop(good.url) is None and all(url in done.stderr for url in said)
    assert "its own file" in said[by_file.url] and "doesn't answer" in said[frozen.url]
    assert "doesn't answer" in said[f"http://{today.nowhere}"] and len(said) == 3


def test_missing_tokenizer_keeps_the_version_but_not_a_revoked_key(today, cluster):
    [router], (a, kept), (b, revoked) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    pool = {"name": "m", "aliases": ["new"], "tokenizer": str(today.folder / "absent")}
    done = cluster.try_apply({"tenant": [a], "pool": [pool]})
    assert done.returncode == 1 and f"router {router.url}" in done.stderr and "can't load the tokenizer" in done.stderr
    for _ in range(2):
        assert statuses(router, kept, revoked) == [200, 401] and listed(router, kept) == {"m"}
        assert router.status()["configuration"]["version"] == 1
        router.role.kill()
        router = cluster.router("one", listen=router.url.removeprefix("http://"))
        wait_until("it serves", lambda router=router: statuses(router, kept) == [200])
    cluster.apply(tenant=[a], pool=[pool | {"tokenizer": "cairn:embedded"}])
    assert listed(router, kept) == {"m", "new"}


@pytest.mark.parametrize("source", ["cluster", "file"])
def test_template_changes_without_a_restart(today, source):
    engine, template = today.engine(), today.folder / "chat.jinja"
    pool = [{"name": "m", "chat_template": str(template)}]
    template.write_text("{{ messages[0].content }}")
    if source == "cluster":
        cluster = Cluster(today)
        router = cluster.router(engine=[{"url": engine.url, "pool": "own"}])
        pool = [{"name": "own", "chat_template": "chat.jinja"}]
        cluster.apply(pool=pool)
    else:
        router = today.router([engine], pool=pool)

    def differs():
        """Whether the router has found that the engine renders chats with another template."""
        return [each["tokens_differ"] != [] for each in router.status()["pools"] if "built in" in each["tokenizer"]]

    wait_until("the wrong template is found", lambda: differs() == [True])
    if source == "cluster":
        template.unlink()
        assert "chat.jinja" in cluster.try_apply({"pool": pool}).stderr
        cluster.apply()
    else:
        change(router, pool=[])
    wait_until("the model's own template is used", lambda: differs() == [False])


@pytest.mark.parametrize("source", ["cluster", "file"])
def test_slos_classes_and_weights_change_under_load(today, cluster, source):
    a, key = tenant(today, "a")
    if source == "cluster":
        [router] = cluster.serving("one")
        cluster.apply(tenant=[a])
    else:
        router = today.router([cluster.engine], tenant=[a])
    seen, done = Counter(statuses(router, key)), threading.Event()

    def send():
        while not done.is_set():
            seen.update(statuses(router, key))

    senders = [threading.Thread(target=send) for _ in range(3)]
    for each in senders:
        each.start()
    try:
        for step in range(1, 6):
            queue = {"classes": {f"c{step}": step}, "target_ttft_ms": 10_000 + step, "deadline_ms": 60_000 + step, "enabled": step != 3}
            pool = [{"name": "m", "target_tpot_ms": 1_000 + step, "aliases": [f"a{step}"]}] * (step % 2)
            models = [f"a{step}" if pool else "m"]
            sections = {"tenant": [a | {"class": f"c{step}", "weight": step, "models": models}], "queue": queue, "pool": pool}
            cluster.apply(**sections) if source == "cluster" else change(router, **sections)
            wanted = [f"c{step}", step, 10_000 + step, 1_000 + step if pool else None]
            names = "class_name", "class", "ttft_ms", "tpot_ms"
            wait_until(f"step {step}", lambda wanted=wanted, names=names: [(last_targets(router) or {}).get(n) for n in names] == wanted)
    finally:
        done.set()
        for each in senders:
            each.join()
    assert set(seen) == {200} and not problems(router, "unapplied_change")


def test_restore_returns_no_router_to_an_older_version(today, cluster):
    [router], (a, kept), (b, revoked) = cluster.serving("one"), tenant(today, "a"), tenant(today, "b")
    cluster.apply(tenant=[a, b])
    backup = today.folder / "backup"
    assert cluster.run("index", "snapshot", "save", backup).returncode == 0
    assert stat.S_IMODE(backup.stat().st_mode) & 0o077 == 0
    cluster.apply(tenant=[a], queue={"deadline_ms": 9_000})
    cluster.apply(tenant=[a])
    assert "bring back keys" in cluster.restore(backup)
    wait_until("the finding", lambda: "as after a restore" in problems(router, "cluster_configuration"), pause=0.2)
    assert statuses(router, kept, revoked) == [200, 401]
    assert cluster.apply(tenant=[a], pool=[{"name": "m", "aliases": ["new"]}])["version"] == 2
    assert listed(router, kept) == {"m", "new"} and not problems(router, "cluster_configuration")


def test_router_of_the_last_release_follows_and_holds_named_keys_back(today, released):
    cluster, (a, kept), (b, revoked) = Cluster(today, feature_level_delay_s=60), tenant(today, "a"), tenant(today, "b")
    own = {"follow": "cluster", "data_dir": str(today.folder / "old"), "operator_token_file": today.operator_token_file}
    old = released.router_of(cluster.index, [cluster.engine], **own)
    cluster.apply(tenant=[a, b])
    done = cluster.try_apply({"tenant": [a]})
    assert done.returncode == 0 and "below feature level 4" in done.stderr and statuses(old, kept, revoked) == [200, 401]
    done = cluster.try_apply({"tenant": [a | {"keys": {}}]})
    assert done.returncode == 1 and "needs feature level 4" in done.stderr


def test_configuration_of_the_last_release_keeps_its_keys_and_caches(today, released):
    cluster, (a, key) = Cluster(released, feature_level_delay_s=0), tenant(today, "a")
    [router] = cluster.serving("one")
    cluster.apply(tenant=[a])
    before = salt(cluster, router, key)
    cluster.bed, cluster.file = today, today.folder / "fleet.toml"
    assert not cluster.apply(tenant=[a])["is_new"]

    router.role.stop()
    cluster.node.stop()
    cluster.start_node()
    [router] = cluster.serving("one")
    wait_until("level 4", lambda: json.loads(cluster.run("status", "--json").stdout)["feature_level"] == 4, pause=0.5)
    assert not cluster.apply(tenant=[a])["is_new"] and salt(cluster, router, key) == before


def test_operators_token_cannot_have_the_index_call_an_address(today):
    tokens = {name: today.folder / f"{name}-token" for name in ("cluster", "operator")}
    for name, file in tokens.items():
        file.write_text(f"token-of-{name:0>32}")
    cluster = Cluster(today, security={f"{name}_token_file": str(file) for name, file in tokens.items()})
    as_operator, with_token = ["--operator-token-file", tokens["operator"]], ["--token-file", tokens["cluster"]]
    assert "only the cluster token" in cluster.try_apply({}, *as_operator).stderr
    cluster.apply(*with_token)
    for command in (["add", 2, today.nowhere], ["replace", 1, 2, today.nowhere], ["update", 1, today.nowhere]):
        assert "--token-file" in cluster.run("members", *command, *as_operator).stderr
        assert "isn't reachable" in cluster.run("members", *command, *as_operator, *with_token).stderr


def test_doctor_compares_contents_and_not_paths(today, cluster):
    (a, _), (b, _) = tenant(today, "a"), tenant(today, "b")
    sections = {"tenant": [a, b], "pool": [{"name": "m", "aliases": ["x"]}], "queue": {"target_ttft_ms": 5_000}}
    [router] = cluster.serving("one")
    assert cluster.apply(**sections)
    copy = a | {"api_key_file": str(shutil.copy(a["api_key_file"], today.folder / "copy"))}
    other = today.router_of(cluster.index, [cluster.engine], **(sections | {"tenant": [b, copy]}))

    def await_difference(*words):
        def said():
            return [each["problem"] for each in cluster.findings([router, other], "routers_differ")]

        wait_until(f"differences in {words}", lambda: len(said()) == len(words) and all(word in str(said()) for word in words), pause=0.2)

    await_difference()
    change(other, queue={"target_ttft_ms": 5_001})
    await_difference("[queue]")
    change(other, queue=sections["queue"], pool=[{"name": "m", "aliases": ["y"]}])
    await_difference("aliases")
    change(other, pool=sections["pool"])
    Path(copy["api_key_file"]).write_text(Path(a["api_key_file"]).read_text() + "\n" + "e5" * 32)
    await_difference("tenants")
