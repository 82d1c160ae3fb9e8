"""Operators edit files of keys, tokens and passwords while a role runs. Only the edited line's clients notice."""

import os
import random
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
from testkit import ROOT, Port, wait_until

LINES = [(row[0], row[2:]) for row in (ROOT / "crates/net/tests/golden/key_lines.txt").read_text().splitlines()]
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

    def warnings(self, number):
        all_files = self.router.status()["config_warnings"]
        return " ".join(each["problem"] for each in all_files if each["setting"].endswith(str(self.files[number])))


def admits(router, key):
    return ask(router, "m", bearer(key)).status == 200


def test_rotation_keeps_a_chosen_key_and_quotes_survive_a_restart(today):
    olds = ["support-team-prod-2026", "Zx81kQp0Lm3V", "p@ssw0rd!2026", "correct horse battery staple"]
    news = [secrets.token_hex(32) for _ in olds]
    teams = Teams(today, olds)
    assert all(file.name in problems(teams.router, "weak_key") for file in teams.files)
    teams.edit([f"{old}\n{new}" for old, new in zip(olds, news, strict=True)])
    assert all(admits(teams.router, key) for key in olds + news)
    assert problems(teams.router, "credentials").count("line 1 admits clients now, but nobody after a restart") == len(olds)
    teams.edit([f'"{old}"\n{new}' for old, new in zip(olds, news, strict=True)])
    assert not problems(teams.router, "credentials")
    assert all(admits(router, key) for router in (teams.router, teams.start()) for key in olds + news)
    teams.edit(news)
    assert not any(admits(teams.router, key) for key in olds) and not teams.router.status()["config_warnings"]


def test_revocation_opens_no_other_line_even_through_an_empty_file(today):
    others, keys = ["Research", f"STRIPE_API_KEY={secrets.token_hex(16)}"], [secrets.token_hex(16) for _ in range(2)]
    teams = Teams(today, [f"{other}\nAPI_KEY={key}" for other, key in zip(others, keys, strict=True)])
    teams.edit(["", None])
    teams.edit(others)
    assert not any(admits(teams.router, sent) for sent in others + keys)
    assert problems(teams.router, "credentials").count("line 1 admits nobody now, but clients after a restart") == 2


def test_random_edits_change_no_other_line(today):
    dice, lines = random.Random(1), []
    # A client can't send every line as a header.
    known = [text for kind, text in LINES if kind != "-" and text == text.strip()]
    teams, before = Teams(today, [""]), {}
    for _ in range(40):
        if len(lines) > dice.randint(1, 4):
            lines.remove(dice.choice(lines))
        else:
            lines.insert(dice.randint(0, len(lines)), dice.choice([text for text in known if text not in lines]))
        teams.edit(["\n".join(lines)])
        now = {line: admits(teams.router, line) for line in {*lines, *before}}
        assert all(now[line] == (was_valid and line in lines) for line, was_valid in before.items()), lines
        before = {line: now[line] for line in lines}
    restarted = teams.start()
    assert ("after a restart" in teams.warnings(0)) == any(admits(restarted, line) != was for line, was in before.items())


@pytest.mark.parametrize("fault", [{}, {"wieght": 1}, {"engine_api_key_file": "engine.key"}])
def test_last_tenant_ends_and_opens_no_door(today, fault):
    team, key = tenant(today, "a", models=["m"])
    router = today.router([MockEngine()], tenant=[team])
    change(router, tenant=[], **fault)
    wait_until("the key ends", lambda: ask(router, "m", key).status == 401, 20)
    assert ask(router, "m").status == 401
    change(router, **dict.fromkeys(fault, []))
    wait_until("the finding", lambda: "After a restart, the router would need no key" in problems(router, "unapplied_change"))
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
        save(file, f"CAIRN_CLUSTER={'4f9c2b7a1d3e5f60' * 2}")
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
    save(file, "HF_TOKEN=of-another-service\nVLLM_API_KEY=engine-key")
    router = today.router([engine], tenant=[team], engine_api_key_file=str(file))
    save(file, "HF_TOKEN=of-another-service")
    wait_until("the finding", lambda: "only other settings" in problems(router, "credentials"), 20)
    assert ask(router, "m", key).status == 200
    assert {request.headers["authorization"] for request in engine.completions()} == {"Bearer engine-key"}


def test_check_names_a_weak_key_but_passes(today):
    (team, _), config = tenant(today, "a"), today.folder / "checked.toml"
    config.write_text(toml({"index": ["127.0.0.1:1"], "tenant": [team]}))
    done = subprocess.run([today.program, "router", "--check-config", config], capture_output=True, text=True, check=False)
    assert done.returncode == 0 and "may be guessed" in done.stderr and "key-of-a" not in done.stderr, done
