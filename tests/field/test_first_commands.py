"""What a new user sees first: the help page, the suggestions of `cairn up`, and `cairn status`."""

import json
import re
import shlex
import subprocess
import tomllib
from contextlib import contextmanager
from pathlib import Path

import pytest
from client import get
from roles import toml
from testkit import HANG_SECONDS, run, wait_until

SMALL = ("--engines", "sim:2", "--index-nodes", "1", "--routers", "1", "--port", "0")
KEY, TOKEN = "7f3a9c2e51d84b60" * 2, "e1" * 32


@contextmanager
def up(bed, *options):
    """The text that `cairn up` prints, while it runs. A shell would split the name of its data directory."""
    with subprocess.Popen([bed.program, "up", "--data", bed.folder / "it's up", *options], stdout=subprocess.PIPE, text=True) as process:
        try:
            text = ""
            while "Press Ctrl-C" not in text:
                text += (line := process.stdout.readline())
                assert line, text
            yield text
        finally:
            process.terminate()


def with_tenants(bed, place):
    """Options for routers that need keys. Only the last tenant may use the model, and the files have more than their secrets."""
    for name, text in {"other": "b2" * 16, "team key": f"# since May\nAPI_KEY={KEY}\n", "token": f"# ours\n{TOKEN}\n"}.items():
        (bed.folder / name).write_text(text)
    other = {"name": "other", "api_key_file": str(bed.folder / "other"), "models": ["another"]}
    settings = {"tenant": [other, {"name": "team", "api_key_file": str(bed.folder / "team key")}]}
    if place == "tenants_file":
        (bed.folder / "tenants.toml").write_text(toml(settings))
        settings = {"tenants_file": str(bed.folder / "tenants.toml"), "security": {"operator_token_file": str(bed.folder / "token")}}
    (bed.folder / "router.toml").write_text(toml(settings))
    return ("--router-config", bed.folder / "router.toml")


def test_help_lists_each_command_once_in_a_short_line(today, tmp_path):
    page = today.run("--help")
    today.run("man-pages", str(tmp_path))
    commands = re.findall(r"^cairn\\-([a-z]+)\(1\)", (tmp_path / "cairn.1").read_text(), re.M)
    listed = re.findall(r"^  ([a-z]+)  +[A-Z]", page, re.M)
    assert sorted(listed) == sorted(set(commands) - {"help"}) and listed[0] == "up"
    assert max(map(len, page.splitlines())) <= 90 and max(part.count("\n") for part in page.split("\n\n")) <= 6
    assert today.run("-h") == today.run("help") == page


@pytest.mark.parametrize("tenants", [None, "tenant", "tenants_file"])
def test_commands_to_try_next_work_as_printed(today, tenants):
    with up(today, *SMALL, "--sim-speed", "0", *(with_tenants(today, tenants) if tenants else ())) as text:
        commands = re.search(r"Try next:\n((?:  .*\n)+)", text)[1].splitlines()
        done = [subprocess.run(command, shell=True, capture_output=True, text=True, timeout=HANG_SECONDS) for command in commands]
        assert [each.returncode for each in done] == [0] * 4, done
        assert json.loads(done[0].stdout)["choices"]
        assert KEY not in text and TOKEN not in text
    left = [file for file in (today.folder / "it's up").rglob("*") if file.is_file()]
    assert not [file for file in left for secret in (KEY, TOKEN) if secret.encode() in file.read_bytes()]


def test_commands_to_try_next_have_the_engines_key(today):
    key = today.folder / "engine.key"
    key.write_text(TOKEN)
    engine = today.engine(model="cairn:embedded")
    with up(today, "--engine", engine.url, "--engine-api-key-file", key, *SMALL[2:]) as text:
        commands = re.search(r"Try next:\n((?:  .*\n)+)", text)[1].splitlines()
        done = [subprocess.run(command, shell=True, capture_output=True, text=True, timeout=HANG_SECONDS) for command in commands]
        assert [each.returncode for each in done] == [0] * 4, done
        assert json.loads(done[0].stdout)["choices"] and TOKEN not in text
        assert get(re.search(r"routers +(\S+)", text)[1] + "/cairn/status").status == 401


def test_built_in_load_has_a_tenants_key(today):
    with up(today, *SMALL, "--load", *with_tenants(today, "tenant")) as text:
        url = re.search(r"routers +(\S+)", text)[1]
        [file] = shlex.split(re.search("export CAIRN_OPERATOR_TOKEN_FILE=(.*)", text)[1])
        today.act_as_operator(url, Path(file).read_text().strip())
        wait_until("a request of the tenant is routed", lambda: 'tenant="team"' in get(f"{url}/metrics").body.decode())


@pytest.mark.parametrize("has_token", [False, True])
def test_scrape_file_of_up_reaches_every_role(today, has_token):
    with up(today, *((*SMALL, *with_tenants(today, "tenants_file")) if has_token else ("--port", "0"))) as text:
        word = re.search(r"prometheus --config.file=(.*) --web", text)[1]
        file = Path(subprocess.check_output(f"echo {word}", shell=True, text=True).strip())
        run("promtool", "check", "config", file)
        for job in file.read_text().split("job_name: cairn-")[1:]:
            role, targets = job.split()[0], json.loads(re.search(r"targets: (.*)", job)[1])
            configs = [tomllib.loads(each.read_text()) for each in (today.folder / "it's up/config").glob(f"{role}-*.toml")]
            assert sorted(targets) == sorted(each.get("metrics_listen") or each.get("metrics", each)["listen"] for each in configs)
            token = re.search(r"credentials_file: ([\w-]+)", job)
            headers = {"authorization": f"Bearer {(file.parent / token[1]).read_text()}"} if token else {}
            assert all(f"cairn_{role}_" in get(f"http://{target}/metrics", headers).body.decode() for target in targets)
        assert re.findall(r"job_name: cairn-(\w+)", file.read_text()) == ["router", "agent", "index"]


def test_status_begins_with_whether_the_fleet_serves(today):
    engines, index = [today.engine(), today.engine()], today.index()

    def begins(text):
        today.eventually(f"status begins with {text!r}", 0, lambda: today.run("status", "--index", index).startswith(text), pause=0.3)

    begins("No router has reported a model")
    today.agent(index, [{"url": engine.url} for engine in engines])
    today.router_of(index, engines)
    begins("The fleet is serving 1 model with 2 engines.\n\nMODEL ")
    assert re.findall(r"^(MODEL|WORKER|NODE) ", today.run("status", "--index", index), re.M) == ["MODEL", "WORKER", "NODE"]
    engines[0].role.kill()
    begins(f"The fleet is serving 1 model with 1 engine.\nUnreachable: {engines[0].url}.")
    engines[1].role.kill()
    begins("The fleet isn't serving")
