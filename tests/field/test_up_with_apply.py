"""`cairn up --apply`, and the SLOs of `cairn up --load`."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest
from client import get, post
from test_first_commands import SMALL, up
from testkit import HANG_SECONDS, wait_until

KEY, NEXT_KEY = "7f3a9c2e51d84b60" * 2, "0b6e4d19a7c3f258" * 2
TENANT = '[[tenant]]\nname = "team"\napi_key_file = "team.key"\n'


@pytest.fixture
def fleet(today):
    """A file whose tenant's key has a relative path."""
    file = today.folder / "our files/fleet.toml"
    file.parent.mkdir()
    file.write_text(TENANT)
    file.with_name("team.key").write_text(KEY)
    return file


def shell(command):
    done = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert done.returncode == 0, done
    return done.stdout


def routers(text):
    return re.search(r"routers +(.*)", text)[1].split()


def apply_command(text):
    return re.search(r"^  \S+ apply .*", text, re.MULTILINE)[0]


def statuses(text, key):
    body = {"model": "cairn-demo", "prompt": "on", "max_tokens": 1}
    return {post(f"{url}/v1/completions", body, {"authorization": f"Bearer {key}"}).status for url in routers(text)}


def as_operator(text, path):
    [file] = shlex.split(re.search("export CAIRN_OPERATOR_TOKEN_FILE=(.*)", text)[1])
    return get(routers(text)[0] + path, {"authorization": f"Bearer {Path(file).read_text().strip()}"})


def digest(text, section):
    return as_operator(text, "/cairn/status").json()["configuration"]["digests"][section]


def test_printed_apply_changes_all_routers(today, fleet, monkeypatch):
    with monkeypatch.context() as patch:
        # As after `source operator.env` of another cluster.
        patch.setenv("CAIRN_TLS_CA_FILE", str(today.folder / "missing"))
        patch.setenv("CAIRN_APPLY_TOKEN_FILE", str(today.folder / "missing"))
        with up(today, "--port", "0", "--engines", "sim:1", "--sim-speed", "0", "--apply", fleet) as text:
            patch.undo()
            assert (statuses(text, KEY), statuses(text, NEXT_KEY)) == ({200}, {401}) and KEY not in text
            outputs = [shell(command) for command in re.search(r"Try next:\n((?:  .*\n)+)", text)[1].splitlines()]
            assert len(outputs) == 4 and "choices" in outputs[0]
            fleet.with_name("team.key").write_text(NEXT_KEY)
            assert "version 2 is in force at 2 of 2 routers" in shell(apply_command(text))
            assert (statuses(text, KEY), statuses(text, NEXT_KEY)) == ({401}, {200})


def test_next_run_replaces_any_authors_version_and_stays_closed(today, fleet):
    fleet.write_text("# no tenants")
    with up(today, *SMALL, "--apply", fleet) as text:
        assert statuses(text, NEXT_KEY) == {200}
        fleet.write_text(TENANT)
        shell(f"{apply_command(text)} --author ann --replaces 1")
        assert statuses(text, NEXT_KEY) == {401} and as_operator(text, "/cairn/status").status == 200
    fleet.with_name("team.key").write_text(NEXT_KEY)
    with up(today, *SMALL, "--apply", fleet) as text:
        assert (statuses(text, KEY), statuses(text, NEXT_KEY)) == ({401}, {200})
    fleet.write_text("# no tenants")
    for options in (("--apply", fleet), ()):
        with up(today, *SMALL, *options) as text:
            assert statuses(text, NEXT_KEY) == {401} and "serve only tenants" in text


def test_load_is_a_tenant_and_routers_have_the_files_slos(today, fleet, capfd):
    fleet.write_text(f"queue.target_ttft_ms = 1500\n{TENANT}")
    (host := today.folder / "router.toml").write_text("access_log = true")
    with up(today, *SMALL, "--load", "--apply", fleet, "--router-config", host) as text:
        assert "--slo-ttft 1500ms --slo-tpot 70ms" in text
        assert "write target_tpot_ms = 70 under [queue]" in capfd.readouterr().err
        judged = r'cairn_router_target_requests_total{.*tenant="team".*} [1-9]'
        wait_until("the tenant's load has an SLO", lambda: re.search(judged, as_operator(text, "/metrics").body.decode()))
        assert "no difference from version 1" in shell(apply_command(text))
        fleet.write_text(f"queue.target_tpot_ms = 70\n{fleet.read_text()}")
        assert "target_tpot_ms" in shell(apply_command(text))


def test_load_keeps_its_default_slos_after_an_edit(today, fleet):
    tenant = TENANT.replace("team.key", str(fleet.with_name("team.key")))
    (file := today.folder / "router.toml").write_text(tenant)
    with up(today, *SMALL, "--load", "--router-config", file) as text:

        def queue_with(lines, weight):
            """The tenant's weight shows when the router has read the edit."""
            before = digest(text, "tenants")
            file.write_text(f"[queue]\n{lines}\n{tenant}weight = {weight}")
            wait_until("the edit is in force", lambda: digest(text, "tenants") != before)
            return digest(text, "queue")

        at_start = digest(text, "queue")
        assert queue_with("target_ttft_ms = 2000\ntarget_tpot_ms = 70", 2) == at_start
        changed = queue_with("target_ttft_ms = 1500\ntarget_tpot_ms = 70", 3)
        assert queue_with("target_ttft_ms = 1500", 4) == changed != at_start
        assert queue_with("", 5) == at_start


@pytest.mark.parametrize(
    ("applied", "of_routers", "cause"),
    [
        ("[queu]", "", "did you mean `queue`"),
        (TENANT.replace("team.key", "lost.key"), "", "lost.key"),
        ("", "queue.deadline_ms = 1", "move it into the file of `cairn apply`"),
        ("", 'follow = "file"', "sets `follow` itself"),
        (None, 'follow = "cluster"', "With --apply FILE"),
    ],
)
def test_unusable_files_end_the_command(today, fleet, applied, of_routers, cause):
    fleet.write_text(f"# ours\n{applied}")
    (file := today.folder / "router.toml").write_text(of_routers)
    options = ["--data", today.folder / "up", "--router-config", file, *(() if applied is None else ("--apply", fleet))]
    done = subprocess.run([today.program, "up", *SMALL, *options], capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert done.returncode == 1 and cause in done.stderr, done.stderr
