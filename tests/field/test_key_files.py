"""Operators edit files of keys, tokens and passwords while a role runs. Only the edited line's clients notice."""

import os
import secrets
import signal
import socket
import subprocess
import threading

import pytest
from client import get
from mock_engine import MockEngine
from roles import Role, toml
from test_names import ask, problems, tenant
from test_saved_changes import change
from testkit import Port, wait_until

LABEL = "people-of-the-research-team"


def save(path, text):
    """`None` deletes the file."""
    if text is None:
        path.unlink()
    else:
        path.with_suffix(".new").write_text(text)
        path.with_suffix(".new").replace(path)


def bearer(key):
    return {"authorization": f"Bearer {key}"}


class Teams:
    """A router with a tenant for each key file."""

    def __init__(self, bed, texts):
        self.bed, self.clock = bed, bed.folder / "clock.key"
        self.files = [bed.folder / f"team-{number}.key" for number in range(len(texts))]
        for file, text in zip([*self.files, self.clock], [*texts, secrets.token_hex(16)], strict=True):
            save(file, text)
        # The router reads the files in this order, so a new key in the first shows that it reads the others anew.
        self.sections = [{"name": file.stem, "api_key_file": str(file)} for file in [self.clock, *self.files]]
        self.router = self.start()

    def start(self):
        return self.bed.router([MockEngine()], tenant=self.sections)

    def edit(self, texts):
        for file, text in zip(self.files, texts, strict=True):
            save(file, text)
        save(self.clock, key := secrets.token_hex(16))
        self.router.role.signal(signal.SIGHUP)
        wait_until("the router has read the files", lambda: admits(self.router, key))


def admits(router, key):
    return ask(router, "m", bearer(key)).status == 200


def test_line_means_the_same_next_to_a_key_alone_and_after_a_restart(today):
    other = secrets.token_hex(16)
    # Each line, what its client sends, and whether that is a secret.
    lines = [
        ('"correct horse battery staple"', "correct horse battery staple", True),
        ("north-europe-retail-search-ranking-2", "north-europe-retail-search-ranking-2", True),
        ("Research", "Research", False),
        ("'sk-1234'", "sk-1234", False),
        ("1234567890123456", "1234567890123456", False),
        (f"HF_TOKEN={other}", other, False),
        ('API_KEY="${KEY_OF_THE_RESEARCH_TEAM}"', "${KEY_OF_THE_RESEARCH_TEAM}", False),
    ]
    texts, sent, expected = map(list, zip(*lines, strict=True))
    keys = [secrets.token_hex(32) for _ in lines]
    teams = Teams(today, [f"{text}\n{key}" for text, key in zip(texts, keys, strict=True)])
    assert all(admits(teams.router, key) for key in keys)
    assert [admits(teams.router, each) for each in sent] == expected

    teams.edit([f"{text}\n#{key}" for text, key in zip(texts, keys, strict=True)])
    for router in (teams.router, teams.start()):
        assert not any(admits(router, key) for key in keys)
        assert [admits(router, each) for each in sent] == [admits(router, each) for each in texts] == expected


@pytest.mark.parametrize("fault", [{}, {"wieght": 1}, {"engine_api_key_file": "engine.key"}])
def test_last_tenant_ends_and_opens_no_door(today, fault):
    team, key = tenant(today, "a", models=["m"])
    router = today.router([MockEngine()], tenant=[team])
    change(router, tenant=[], **fault)
    wait_until("the key ends", lambda: ask(router, "m", key).status == 401, 20)
    assert ask(router, "m").status == 401
    change(router, **dict.fromkeys(fault, []))
    wait_until("the finding", lambda: "the last tenant was removed" in problems(router, "unapplied_change"))
    assert [ask(router, "m", sent).status for sent in (key, {})] == [401, 401]
    assert get(f"{router.url}/v1/models").status == 401


def test_revoked_key_does_not_show_the_models_to_everybody(today):
    team, key = tenant(today, "a", models=["m"])
    router = today.router([MockEngine()], tenant=[team])
    save(today.folder / "a", "")
    wait_until("the key ends", lambda: ask(router, "m", key).status == 401, 20)
    assert get(f"{router.url}/v1/models").status == 401


@pytest.mark.parametrize("left", ["", LABEL, f"{LABEL}\n#TOKEN", "half", None])
def test_only_operator_token_ends_and_opens_no_door(today, left):
    tokens = {name: secrets.token_hex(16) for name in ("operator", "cluster", "metrics")}
    for name, token in tokens.items():
        save(today.folder / name, f"{LABEL}\n{token}")
    router = today.router([MockEngine()], wait=False, security={f"{name}_token_file": str(today.folder / name) for name in tokens})

    def allows(path, token):
        return get(router.url + path, bearer(token) if token else {}).status == 200

    assert allows("/cairn/status", tokens["operator"])
    save(today.folder / "operator", left and left.replace("TOKEN", tokens["operator"]))
    wait_until("the token ends", lambda: not allows("/cairn/status", tokens["operator"]), 20)
    assert not any(allows("/cairn/status", sent) for sent in (None, LABEL, "half", tokens["cluster"], tokens["metrics"]))
    # The fault holds up no other file.
    save(today.folder / "metrics", new := secrets.token_hex(16))
    router.role.signal(signal.SIGHUP)
    wait_until("the new token works", lambda: allows("/metrics", new))
    assert not allows("/metrics", tokens["metrics"])
    assert b"cairn_credentials_refused 1" in get(f"{router.url}/metrics", bearer(new)).body


def test_token_from_a_pipe_stays_valid(today):
    pipe, other, token = today.folder / "pipe", today.folder / "other", secrets.token_hex(16)
    os.mkfifo(pipe)
    save(other, secrets.token_hex(16))
    threading.Thread(target=pipe.write_text, args=(token,), daemon=True).start()
    router = today.router([MockEngine()], wait=False, security={"operator_token_file": str(pipe), "metrics_token_file": str(other)})
    save(other, new := secrets.token_hex(16))
    wait_until("the new token works", lambda: get(f"{router.url}/metrics", bearer(new)).status == 200, 20)
    assert get(f"{router.url}/cairn/status", bearer(token)).status == 200


def test_index_node_without_its_only_token_admits_nobody(today):
    own, copy = today.folder / "own", today.folder / "copy"
    for file in (own, copy):
        save(file, "API_KEY='die Prüfer an Tor #9' # since May")
    index = today.index(security={"cluster_token_file": str(own)})

    def is_served(*options):
        return subprocess.run([today.program, "status", "--index", index, *options], capture_output=True, check=False).returncode == 0

    wait_until("the token works", lambda: is_served("--cluster-token-file", copy))
    save(own, "")
    wait_until("the token ends", lambda: not is_served("--cluster-token-file", copy), 20, pause=0.5)
    assert not is_served()


def test_tier_user_without_a_password_admits_nobody(today):
    file, password, port = today.folder / "password", secrets.token_hex(16), Port()
    save(file, f"{LABEL}\n{password}")
    settings = {"listen": str(port), "memory_mib": 64, "metrics": {"listen": "127.0.0.1:0"}}
    tier = Role(today.program, "tier", "tier", settings | {"user": [{"name": "default", "password_file": str(file)}]}, today.folder)

    def accepts(*words):
        with socket.create_connection((port.host, port.number)) as connection:
            connection.sendall((f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode())
            return not connection.recv(100).startswith(b"-")

    try:
        assert accepts("AUTH", password)
        save(file, LABEL)
        wait_until("the password ends", lambda: not accepts("AUTH", password), 20, pause=0.5)
        assert not accepts("AUTH", LABEL) and not accepts("GET", "a")
    finally:
        tier.stop()
        port.release()


def test_end_of_the_engine_key_sends_no_other_secret(today):
    engine, file, (team, key) = MockEngine(), today.folder / "engine.env", tenant(today, "a")
    save(file, "HF_TOKEN=of-another-service\nAPI_KEY=engine-key")
    router = today.router([engine], tenant=[team], engine_api_key_file=str(file))
    save(file, "HF_TOKEN=of-another-service")
    wait_until("the finding", lambda: "line 1 sets a variable" in problems(router, "credentials"), 20)
    assert ask(router, "m", key).status == 200
    assert {request.headers["authorization"] for request in engine.completions()} == {"Bearer engine-key"}


@pytest.mark.parametrize("role", ["router", "index", "agent", "tier"])
def test_check_fails_for_an_invalid_line_and_names_only_its_number(today, role):
    file, config = today.folder / "secrets", today.folder / "checked.toml"
    index = {"index": ["http://127.0.0.1:1"]}
    settings = {
        "router": index | {"tenant": [{"name": "a", "api_key_file": str(file)}]},
        "index": {"security": {"cluster_token_file": str(file)}},
        "agent": index | {"security": {"agent_token_file": str(file)}, "engine": [{"url": "http://127.0.0.1:1"}]},
        "tier": {"user": [{"name": "default", "password_file": str(file)}]},
    }
    config.write_text(toml(settings[role]))

    def check(text):
        save(file, text)
        return subprocess.run([today.program, role, "--check-config", config], capture_output=True, text=True, check=False)

    assert check(f"# {LABEL}\n{secrets.token_hex(16)}").returncode == 0
    for first in (secrets.token_hex(16), "# revoked"):
        done = check(f"{first}\n\n{LABEL}")
        assert done.returncode != 0 and all(part in done.stderr for part in (str(file), "line 3 admits nobody", "openssl rand")), done
        assert LABEL not in done.stdout + done.stderr


def test_doctor_fails_for_an_invalid_line_of_an_index_node(today):
    own, copy, token = today.folder / "own", today.folder / "copy", secrets.token_hex(16)
    save(own, f"{token}\n{LABEL}")
    save(copy, token)
    index = today.index(security={"cluster_token_file": str(own)})
    command = [today.program, "doctor", "--index", index, "--cluster-token-file", copy]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and "line 2 admits nobody" in done.stdout and LABEL not in done.stdout, done
