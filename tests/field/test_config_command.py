"""The files that `cairn config` writes. test_deployment.py runs a cluster with them."""

import json
import re
import shutil
import subprocess
import tomllib

import pytest
from testkit import HANG_SECONDS, cairn_binary


def attempt(folder, line):
    command = [cairn_binary(), "config", *line.split(" "), "--json", "--dir", folder]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, umask=0, check=False)


def config(folder, line):
    """Returns the hosts that the command wrote, with their roles."""
    done = attempt(folder, line)
    assert done.returncode == 0, done.stderr
    return ", ".join(f"{host['host']} {'+'.join(host['roles'])}" for host in json.loads(done.stdout)["hosts"])


def error(folder, line):
    done = attempt(folder, line)
    assert done.returncode != 0, line
    return done.stderr


def files(folder):
    """All files below a directory. Asserts that they are private."""
    paths = sorted(folder.rglob("*"))
    for path in [folder, *paths]:
        assert path.stat().st_mode & 0o777 == (0o700 if path.is_dir() else 0o600), path
    return {str(path.relative_to(folder)): path.read_text() for path in paths if path.is_file()}


def changed(before, folder):
    after = files(folder)
    return [name for name in before if before[name] != after[name]]


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "cluster"


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        ("a b", "a index+agent+router, b agent+router"),
        ("a,b c D.", "a index+agent+router, b index+agent+router, c index+agent, d agent"),
        ("a --index-hosts b,a,fd00::3 --router-hosts c", "b index, a index+agent, fd00::3 index, c router"),
    ],
)
def test_first_hosts_get_the_roles_that_no_option_places(folder, hosts, expected):
    assert config(folder / "new", f"generate {hosts}") == expected


def test_one_option_gives_each_gpu_host_a_directory(folder):
    assert "--revision" in error(folder, "generate gpu --tier-gib 512") and not folder.exists()
    config(folder, "generate gpu --router-hosts router --tier-gib 512 --revision 1f3a")
    assert "--revision" in error(folder, "add-host later")
    config(folder, "add-host later --revision 77c0")
    config(folder, "add-host another --roles router")
    for host, revision in (("gpu", "1f3a"), ("later", "77c0")):
        own = files(folder / "hosts" / host)
        agent = tomllib.loads(own["agent.toml"])
        assert (agent["directory"], agent["engine"][0]["revision"]) == ([{"path": "/dev/shm/cairn-tier", "size_gib": 512}], revision)
        assert "d /dev/shm/cairn-tier" in own["cairn-tier.conf"]
    assert "cairn-tier.conf" not in files(folder / "hosts" / "router")


def test_host_gets_only_the_secrets_of_its_roles(folder):
    config(folder, "generate gpu --index-hosts index --router-hosts router")
    secrets = {name: text for name, text in files(folder).items() if "/" not in name and name.endswith(("token", "key"))}
    for host, expected in [
        ("gpu", "agent-token engine-key"),
        ("index", "agent-token cluster-token operator-token router-token"),
        ("router", "engine-key operator-token router-token"),
    ]:
        own = "".join(files(folder / "hosts" / host).values())
        assert [name for name, secret in secrets.items() if secret in own] == expected.split()


def test_only_routers_have_the_load_balancers_name(folder):
    config(folder, "generate gpu --router-hosts router --router-name llm.example.com")
    verify = ["openssl", "verify", "-x509_strict", "-CAfile", "ca.pem", "-verify_hostname", "llm.example.com"]
    valid = [subprocess.run([*verify, f"hosts/{host}/tls.pem"], cwd=folder, check=False).returncode == 0 for host in ("router", "gpu")]
    assert valid == [True, False]


def test_invalid_arguments_are_explained_and_write_nothing(folder):
    for arguments, expected in [
        ("a A", "a is listed twice"),
        ("a --index-hosts a,b", "1, 3 or 5"),
        ("../a", "neither an IP address nor a DNS name"),
        ("root@a", "without user"),
        ("10.0.0.1:22", "neither"),
        ("10.0.0.256", "neither"),
        ("127.0.0.1", "can't reach"),
        ("0.0.0.0", "can't reach"),
        ("Localhost", "can't reach"),
        ("a # new", "neither"),
        ("a --index-hosts ,", "--index-hosts is empty"),
        ("a --engine 8000", "engine[0].url"),
        ("a --cluster=", "`cluster`"),
        ("a --engine-api-key-file missing", "cannot read missing"),
    ]:
        assert expected in error(folder, f"generate {arguments}")
        assert list(folder.parent.iterdir()) == []


def test_host_may_have_the_name_of_a_file(folder, monkeypatch):
    monkeypatch.chdir(folder.parent)
    config(folder, "generate a")
    (folder.parent / "gpu").write_text("ssh root@gpu\n")
    assert "end its name with a dot" in error(folder, "add-host gpu")
    assert config(folder, "add-host gpu.") == "gpu agent"


def test_existing_files_are_never_overwritten(folder):
    config(folder, "generate a")
    (folder / "hosts/a").rename(folder / "hosts/b")
    before = files(folder)
    for line, expected in [
        ("generate c", "use `cairn config add-host`"),
        ("add-host a", "already"),
        ("add-host b", "move the directory away"),
        ("add-host c --roles router --engine http://c:1", "add `agent`"),
        ("remove-host c", "isn't a host"),
        ("remove-host a", "no other host has the role index"),
        ("renew", "tls.key of a"),
    ]:
        assert expected in error(folder, line)
        assert files(folder) == before
    assert "use --dir" in error(folder.parent, "renew")


def test_added_host_changes_only_the_lists_of_hosts(folder):
    config(folder, "generate a b c --engine http://127.0.0.1:9000")
    before = files(folder)
    config(folder, "add-host e --roles agent,router")
    assert changed(before, folder) == ["cluster.toml", "operator.env"]
    config(folder, "add-host d --roles index,agent,router")
    after = files(folder)
    assert "node_id = 4\n" in after["hosts/d/index.toml"]
    assert 'url = "http://127.0.0.1:9000"' in after["hosts/d/agent.toml"]
    assert "'https://a:8080,https://b:8080,https://e:8080,https://d:8080'" in after["operator.env"]


def test_renewal_changes_only_the_certificates(folder):
    config(folder, "generate a b")
    before = files(folder)
    config(folder, "renew")
    assert changed(before, folder) == ["hosts/a/tls.pem", "hosts/b/tls.pem"]


def test_key_of_another_authority_signs_nothing(folder, tmp_path):
    for each in (folder, tmp_path / "other"):
        config(each, "generate a")
    shutil.copy(tmp_path / "other/ca.key", folder)
    before = files(folder)
    for line in ("add-host b", "renew"):
        assert "aren't the pair" in error(folder, line)
    assert files(folder) == before


def test_given_engine_key_is_copied(folder, tmp_path):
    (tmp_path / "key").write_text("the-key-of-running-engines\n")
    config(folder, f"generate a --engine-api-key-file {tmp_path / 'key'}")
    assert files(folder)["hosts/a/engine-key"] == "the-key-of-running-engines\n"


def test_hosts_come_with_commas_or_one_a_line(tmp_path):
    expected, file = "a index+agent+router, b agent+router", tmp_path / "hosts"
    for n, text in enumerate(["a,b", "a\r b\r", "a, b,"]):
        assert config(tmp_path / f"typed-{n}", f"generate {text}") == expected
    for n, content in enumerate(["a\r\nb\r\n".encode("utf-16"), b"# GPUs\na\n\nb # new", b"a # old\rb\r"]):
        file.write_bytes(content)
        assert config(tmp_path / f"read-{n}", f"generate {file}") == expected
    rejected = {"# none\n": "no hosts", "name,ip\na,b": "one host a line", "a\nb slots=8": "in line 2", "Host\na": "like a header"}
    for text, problem in rejected.items():
        file.write_text(text)
        assert problem in error(tmp_path / "rejected", f"generate {file}")


def test_missing_file_never_becomes_a_host(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for arguments in ["hosts.txt", "GPUS.CSV", "hostfile", "a,hosts.txt", "lists/gpus.txt", "a --index-hosts index.txt"]:
        assert "looks like a file" in error(tmp_path / "rejected", f"generate {arguments}")
    assert config(tmp_path / "named", "generate hosts.txt.") == "hosts.txt index+agent+router"


def test_engine_urls_lose_the_path_of_the_api(folder):
    config(folder, "generate a --engine http://v1/v1/,http://v1,http://v1:81/v1/chat/completions\r")
    assert tomllib.loads(files(folder)["hosts/a/agent.toml"])["engine"] == [{"url": "http://v1"}, {"url": "http://v1:81"}]


def test_index_lists_follow_the_hosts_and_keep_own_edits(folder):
    config(folder, "generate a b c")
    agent, router = folder / "hosts/b/agent.toml", folder / "hosts/b/router.toml"
    agent.write_text(f"# mine\n{agent.read_text()}")
    router.write_text(own := router.read_text().replace("https://c:", "https://balancer:"))
    config(folder, "add-host d --roles index")
    said = attempt(folder, "remove-host a").stderr
    assert "cairn members remove 1" in said and "hosts/b/router.toml has its own list" in said
    assert router.read_text() == own and agent.read_text().startswith("# mine\n")
    assert tomllib.loads(agent.read_text())["index"] == [f"https://{host}:7400" for host in "bcd"]
    after = files(folder)
    assert [member["id"] for member in tomllib.loads(after["hosts/b/index.toml"])["initial_members"]] == [2, 3, 4]
    assert "removed/a/tls.key" in after and not (folder / "hosts/a").exists()


def test_id_of_a_removed_node_is_not_used_again(folder):
    for line in ("generate a b c", "remove-host c", "add-host c --roles index"):
        config(folder, line)
    assert "node_id = 4\n" in files(folder)["hosts/c/index.toml"]


def test_adding_monitoring_again_changes_nothing(folder):
    for line in ("generate a", "add-monitoring", "add-host b --roles index,agent,router"):
        config(folder, line)
    before = files(folder)
    config(folder, "add-monitoring")
    assert files(folder) == before


# What an operator of release 0.10.0 has added to each router.toml, and the files next to it.
LISTS = 'tenants_file = "/etc/cairn/tenants.toml"\naliases_file = "/etc/cairn/aliases.toml"\n'
SECTIONS = """
[queue]
target_ttft_ms = 2000

[[tenant]]
name = "support"
api_key_file = "/etc/cairn/support.key"

[[pool]]
name = "chat"
chat_template = "/etc/cairn/chat.jinja"
tokenizer = "/models/chat"
"""
NAMED = {
    "tenants.toml": '[[tenant]]\nname = "batch"\napi_key_file = "/etc/cairn/batch.key"\nsecret_file = "/etc/cairn/batch.secret"\n',
    "aliases.toml": '[[pool]]\nname = "chat"\naliases = ["assistant"]\n',
    "support.key": "5a" * 16,
    "batch.key": "",
    "batch.secret": "7c" * 16,
    "chat.jinja": "{{ messages }}",
}


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


@pytest.fixture
def following_files(folder):
    """A directory whose routers a and b follow their files."""
    config(folder, "generate a b")
    for host in (folder / "hosts").iterdir():
        edit(host / "router.toml", 'follow = "cluster"\n', LISTS + SECTIONS)
        for name, text in NAMED.items():
            (host / name).touch(0o600)
            (host / name).write_text(text)
    return folder


def test_routers_follow_the_cluster_without_its_token(folder):
    summary = attempt(folder, "generate a b c").stderr
    assert f"source {folder}/operator.env\n  cairn apply {folder}/fleet.toml" in summary
    assert "tenants, pools and queue from `cairn apply`" in attempt(folder, "add-host d --roles agent,router").stderr
    config(folder, "add-monitoring")
    written = files(folder)
    assert [tomllib.loads(written[f"hosts/{host}/router.toml"])["follow"] for host in "abd"] == ["cluster"] * 3
    assert f"export CAIRN_APPLY_TOKEN_FILE={folder}/cluster-token\n" in written["operator.env"]
    naming = [name for name, text in written.items() if re.search("cluster.token", text) and name.startswith("hosts")]
    assert naming == [f"hosts/{host}/index.toml" for host in "abc"]
    edit(folder / "hosts/a/router.toml", "[security]", "[queue]\ndeadline_ms = 1\n[security]")
    assert "sets queue; move that into the file of `cairn apply`" in attempt(folder, "add-host e --roles router").stderr


def test_added_router_gets_the_sections_and_files_of_others(following_files):
    hosts = following_files / "hosts"
    edit(hosts / "a/router.toml", "tenants_file", "tokenize_budget_ms = 900\ntenants_file")
    edit(hosts / "b/router.toml", "/models/chat", "/mnt/chat")
    edit(hosts / "b/support.key", "5a" * 16, "5a" * 16 + "\r\n")
    config(following_files, "add-monitoring")
    done = attempt(following_files, "add-host c --roles router")
    assert done.returncode == 0 and "only on the hosts" in done.stderr and "also sets tokenize_budget_ms;" in done.stderr, done.stderr

    added, model = files(hosts / "c"), tomllib.loads((hosts / "a/router.toml").read_text())
    assert tomllib.loads(added["router.toml"]) | {"tokenize_budget_ms": 900} == model
    assert NAMED.items() <= added.items()
    config(following_files, "add-host d")
    assert NAMED.keys().isdisjoint(files(hosts / "d"))


@pytest.mark.parametrize(
    ("file", "old", "new", "cause"),
    [
        ("b/router.toml", "2000", "3000", "differ in [queue]"),
        ("b/router.toml", '"support"', '"sales"', "differ in [[tenant]]"),
        ("b/router.toml", '"chat"', '"code"', "differ in [[pool]]"),
        ("b/router.toml", LISTS + SECTIONS, 'follow = "cluster"\n', "differ in `follow`"),
        ("b/support.key", "5a", "6b", "differ in the file support.key"),
        ("b/batch.secret", "7c", "6b", "differ in the file batch.secret"),
        ("a/router.toml", "support.key", "lost.key", "need /etc/cairn/lost.key"),
        ("a/tenants.toml", "/etc/cairn/batch.key", "/run/batch.key", "need /run/batch.key"),
        ("b/router.toml", "[queue]", "[queu]", "did you mean `queue`"),
        ("*/router.toml", "support.key", "install.sh", "rename theirs"),
    ],
)
def test_router_that_could_differ_is_not_added(following_files, file, old, new, cause):
    for path in (following_files / "hosts").glob(file):
        edit(path, old, new)
        edit(path.with_name("install.sh"), "set -eu", "set -eux")
    before = files(following_files)
    said = error(following_files, "add-host c --roles index,router")
    assert cause in said and "tenants" in said
    assert files(following_files) == before
    assert config(following_files, "add-host c") == "c agent"
