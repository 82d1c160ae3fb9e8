"""Files with only the hashes of keys: for `cairn apply`, and as a router's `fleet_file`."""

import json
import subprocess
import tomllib

import client
import pytest
from applied import Cluster
from mock_engine import MockEngine, Reply
from roles import toml
from test_apply import bearer, salt, statuses
from test_names import listed, problems, tenant
from testkit import wait_until


def make(bed, name):
    """A key's header, and its entry."""
    made = json.loads(bed.run("config", "key", name, "--json"))
    assert made["key"] not in made["entry"]
    return bearer(made["key"]), tomllib.loads(made["entry"])


def test_operator_rotates_a_key_without_having_any(today):
    cluster = Cluster(today)
    routers = cluster.serving("one", "two", access_log=True)
    (ann, of_ann), (bob, of_bob) = make(today, "ann"), make(today, "bob@ci")
    assert cluster.apply("--note", "commit 1f2e", tenant=[{"name": "a", "keys": of_ann}])["changes"][1] == "+ tenant a: 1 key added (ann)"
    before = salt(cluster, routers[1], ann)
    wait_until("the access log has the name", lambda: 'key="ann"' in routers[1].role.text().replace("key=ann", 'key="ann"'))

    cluster.file.write_text(f'[[tenant]]\nname = "a"\nkeys = {{ ann = "{of_ann["ann"]}", "bob@ci" = "{of_bob["bob@ci"]}" }}')
    assert "1 key added (bob@ci)" in cluster.run("apply", cluster.file).stdout
    report = json.loads(today.run("report", "--json", "--router", ",".join(router.url for router in routers)))
    assert {each["key"]: each["last_used"] is not None for each in report["keys"]} == {"ann": True, "bob@ci": False}
    assert "not since" in today.run("report", "--router", routers[0].url)

    cluster.file.write_text(f'[[tenant]]\nname = "a"\nkeys = {{ "bob@ci" = "{of_bob["bob@ci"]}" }}')
    assert cluster.run("apply", cluster.file).returncode == 0
    assert cluster.run("apply", "--rollback", 1).returncode == 0
    assert statuses(routers[0], ann) == [401] and salt(cluster, routers[0], bob) == before
    assert tomllib.loads(cluster.run("history", "--show").stdout)["tenant"][0]["keys"] == of_bob
    history = cluster.run("history").stdout
    assert "commit 1f2e" in history and "1 key revoked (ann)" in history


def test_policy_and_pool_without_effect_are_named(today):
    cluster = Cluster(today)
    cluster.serving("one")
    done = cluster.try_apply({"pool": [{"name": "m", "policy": "kv"}, {"name": "n"}]})
    assert done.returncode == 0 and done.stderr.count("no engine has") == 1 and "name n;" in done.stderr
    done = cluster.run("policy", "m", "random")
    assert done.returncode == 1 and 'policy = "kv"' in done.stderr
    assert "uses the policy kv" in cluster.run("policy", "m", "default").stdout


class Followed:
    """A `fleet_file` and the routers that follow it."""

    def __init__(self, bed):
        self.bed, self.engine, self.file = bed, MockEngine(), bed.folder / "fleet.toml"
        (bed.folder / "secret").write_text("5c" * 32)
        self.write("")

    def write(self, text):
        self.file.with_suffix(".new").write_text(text)
        self.file.with_suffix(".new").replace(self.file)

    def router(self):
        return self.bed.router([self.engine], fleet_file=str(self.file), tenant_secret_file=str(self.bed.folder / "secret"))


@pytest.mark.parametrize("fault", ["wieght = 2\n", "weight = \n", '[[tenant]]\nname = "c"\nkeys.x = "no hash"\n'])
def test_mistake_in_a_fleet_file_stops_no_router_and_keeps_no_key(today, fault):
    fleet = Followed(today)
    running = fleet.router()
    (old, of_old), (new, of_new), (other, of_other) = (make(today, name) for name in ("old", "new", "other"))
    assert statuses(running, {}) == [200]
    pool, b = toml({"pool": [{"name": "m", "aliases": ["alias"]}]}), toml({"tenant": [{"keys": of_other, "name": "b"}]})
    fleet.write(toml({"tenant": [{"name": "a", "keys": of_old | of_new}]}) + pool + b)
    wait_until("the tenants are in force", lambda: statuses(running, {}, old, new, other) == [401, 200, 200, 200])
    before = salt(fleet, running, old)
    assert before != salt(fleet, running, other)

    fleet.write(toml({"tenant": [{"name": "a", "keys": of_new}]}) + pool + b + fault)
    wait_until("the key ends", lambda: statuses(running, old, new, other) == [401, 200, 200])
    started = fleet.router()
    assert statuses(started, {}, old) == [401, 401] and salt(fleet, started, new) == before and listed(started, new) == {"m", "alias"}
    for router in (running, started):
        wait_until("the finding", lambda router=router: "fleet_file" in problems(router, "credentials"))


def test_mistake_in_the_only_tenant_opens_no_router(today):
    fleet = Followed(today)
    fleet.write('[[tenant]]\nnmae = "a"\n')
    assert statuses(fleet.router(), {}) == [401]


@pytest.mark.parametrize("line", ['keys = "{key}"', 'keys.{key} = "x"', 'keys.ci = "{key}"', "keys.ci = {key}", 'keys = ["{key}"]'])
def test_key_in_the_place_of_its_hash_is_not_logged(today, line):
    fleet, key = Followed(today), "c4" * 16
    fleet.write(f'[[tenant]]\nname = "a"\n{line.format(key=key)}\n')
    router = fleet.router()
    assert "fleet_file" in router.role.text() and key not in router.role.text() + json.dumps(router.status())


def test_tenant_with_empty_keys_is_no_fault(today):
    fleet = Followed(today)
    fleet.write('[[tenant]]\nname = "a"\n[tenant.keys]\n')
    router = fleet.router()
    assert statuses(router, {}) == [401] and "can't be used" not in router.role.text()


def test_stray_header_lifts_no_limit_of_a_tenant(today):
    fleet, (key, entry) = Followed(today), make(today, "ci")
    fleet.write(f'[[tenant]]\nname = "a"\nkeys.ci = "{entry["ci"]}"\n[limits]\nmodels = ["other"]\n')
    assert statuses(fleet.router(), key) == [401]


def test_hashes_need_a_secret_at_a_router_that_follows_its_file(today):
    _, entry = make(today, "ci")
    file = today.folder / "router.toml"
    file.write_text(toml({"index": ["127.0.0.1:1"], "tenant": [{"name": "a", "keys": entry}]}))
    done = subprocess.run([today.program, "router", "--check-config", "--config", file], capture_output=True, text=True, check=False)
    assert done.returncode != 0 and "tenant_secret_file" in done.stderr


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("router:\n  replicas: 2\n  config: |\n    access_log = true\n  fleet: |\n    [queue]\n    target_ttft_ms = 5000\n", None),
        ("index:\n  config: feature_level_delay_s = 5\nagent:\n  config: |\n    [kubernetes.engine]\n    ranks = 2\n", None),
        ("router:\n  fleet: |\n    [queue]\n    target_tft_ms = 5000\n", "router.fleet"),
        ("cairn:\n  router: {config: acess_log = true}\n", "access_log"),
        ("router: {config: \"policy = 'fastest'\"}\n", "router.config"),
        ("tier:\n  config: memory = 1\n", "tier.config"),
        ("router: [\n", "is invalid"),
        ("router:\n  fleet:\n    queue: {target_ttft_ms: 5000}\n", "router.fleet must be TOML as text"),
        ("agent: {config: [a]}\n", "agent.config must be TOML as text"),
        ("router:\n  config:\n", None),
        ("router:\n  fleet: |\n    tenant = [{name = 'a', api_key_file = 'a.key'}]\n", "a.key is relative"),
        ("router:\n fleet: |\n" + "".join(f"  [[tenant]]\n  name = '{n}'\n  keys.k = 'sha256:{'1' * 64}'\n" for n in "ab"), "same key"),
        ("apiVersion: helm.toolkit.fluxcd.io/v2\nspec: {values: {}}\n", "Kubernetes object"),
        ("router: {config: {of: another chart}}\ncairn:\n  router: {config: access_log = true}\n", None),
        ("shared: &a {config: acess_log = true}\nrouter: *a\n", "access_log"),
        pytest.param("a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(20)), "more than 64 MiB", id="aliases"),
        pytest.param("- " * 100_000, "more than 100 deep", id="nesting"),
    ],
)
def test_check_reads_the_charts_values(today, text, fault):
    file = today.folder / "Values.YAML"
    file.write_text(text.replace("\n", "\r\n"), "utf-8-sig")
    done = subprocess.run([today.program, "config", "check", file], capture_output=True, text=True, check=False)
    assert done.returncode == int(bool(fault)) and (fault or "") in done.stderr, done


def test_front_of_sites_shows_a_client_only_its_models_and_its_tokens(today):
    engine, questions = MockEngine(), []
    engine.add_adapter("sql", "m")
    (a, of_a), (b, of_b), (own, _) = tenant(today, "a", models=["sql"]), tenant(today, "b"), tenant(today, "front")
    engine.routes["/tokenize"] = lambda request: questions.append(request.body) or Reply(200, {"tokens": [1, 2, 3], "count": 3})
    site = today.router([engine], tenant=[a, b, own])
    front = today.router([site], engine_api_key_file=own["api_key_file"], engines_check_keys=True)
    wait_until("the front knows the adapter", lambda: listed(front, of_b) == {"m", "sql"})
    assert listed(front, of_a) == {"sql"}
    asked = [client.get(front.url + path, key).status for path in ("/v1/models", "/v1/models/m") for key in ({}, of_a)]
    assert asked == [401, 200, 401, 403]

    def causes_question(key):
        before = sum(b"private" in body for body in questions)
        front.complete({"model": "m", "prompt": "private"}, key)
        return sum(b"private" in body for body in questions) > before

    wait_until("the front has cached the tenant's prompt", lambda: not causes_question(of_b))
    assert causes_question({})
