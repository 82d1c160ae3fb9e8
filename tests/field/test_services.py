"""Each role under its systemd unit, with the options that touch the host. test_deployment.py adds TLS, tokens and several hosts."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import client
import pytest
from roles import Role, Settings
from test_directories import Fleet, body, count, credit
from testbed import Testbed
from testkit import ROOT, Port, cairn_binary, tool, wait_until

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
SERVICE = [sys.executable, "-B", str(Path(__file__).with_name("service.py"))]
# This machine has neither the package's user nor its state.
ON_THIS_MACHINE = ["User=nobody", "TemporaryFileSystem=/var/lib"]
GENERATED = (ROOT / "crates/operator/src/config/cairn-tier.conf").read_text()
# The files for systemd-tmpfiles in the manual, by name.
DOCUMENTED = dict(re.findall(r"# /etc/tmpfiles\.d/(\S+)\n([^`]*)```", (ROOT / "docs/tiering.md").read_text()))
# The engines' user in the manual.
ENGINE_USER = 2000


def as_user(user: int) -> str:
    """The start of a command that runs with this id as its user and group."""
    return f"{tool('setpriv')} --reuid {user} --regid {user} --clear-groups"


class Services(Testbed):
    """Starts all roles but engines under their units."""

    drop_in = ""
    engine_user = 0

    def _role(self, program: Path, role: str, settings: Settings) -> Role:
        if role == "engine":
            # The user may have no access to the directory of a build.
            command = f'{as_user(self.engine_user)} /proc/self/fd/3 "$@" 3<{program}'
        else:
            command = f'{" ".join([*SERVICE, f"cairn-{role}", *ON_THIS_MACHINE])} {self.drop_in} -- {program} "$@"'
        wrapper = self.folder / f"service-{self._started}"
        wrapper.write_text(f"#!/bin/sh\nexec {command}\n")
        wrapper.chmod(0o755)
        return super()._role(wrapper, role, {**settings, **({} if role in ("tier", "engine") else {"data_dir": f"/var/lib/cairn/{role}"})})

    def tier(self, **settings: object) -> Role:
        return self._role(self.program, "tier", settings)


@pytest.fixture
def services() -> Iterator[Services]:
    for name in ("systemd-analyze", "systemd-tmpfiles"):
        tool(name)
    umask = os.umask(0o022)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, Services(cairn_binary(), cairn_binary(), Path(folder)) as bed:
        os.chmod(folder, 0o755)
        yield bed
    os.umask(umask)


def create_directory(path: Path, *files: str) -> None:
    """Applies files for systemd-tmpfiles to another path and user."""
    lines = "".join(files).replace("/dev/shm/cairn-tier", "DIR")
    lines = lines.replace("cairn cairn", "nobody -").replace("cairn", "nobody").replace("DIR", str(path))
    subprocess.run([tool("systemd-tmpfiles"), "--create", "-"], input=lines, text=True, check=True)


def test_manual_has_the_generated_permissions() -> None:
    generated = [line for line in GENERATED.splitlines() if not line.startswith("#")]
    assert [line.strip() for line in DOCUMENTED["cairn-tier.conf"].strip().splitlines()] == generated


@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("touch /var/lib/cairn/agent/file", 0),
        ("touch /var/tmp", 1),
        ("chmod u+s /var/lib/cairn/agent", 1),
        ("chroot / true", -31),
    ],
)
def test_restrictions_hold(services: Services, command: str, status: int) -> None:
    name, *arguments = command.split()
    done = subprocess.run([*SERVICE, "cairn-agent", *ON_THIS_MACHINE, "--", tool(name), *arguments], capture_output=True, check=False)
    assert done.returncode == status and b"Traceback" not in done.stderr, done.stderr


@pytest.mark.parametrize(("place", "engine_user"), [("memory", 0), ("disk", 0), ("memory", ENGINE_USER)])
def test_services_keep_and_credit_a_directory(services: Services, in_memory: Path, place: str, engine_user: int) -> None:
    in_memory.chmod(0o755)
    tier = {"memory": in_memory, "disk": services.folder}[place] / "tier"
    services.engine_user = engine_user
    if engine_user:
        # At a boot, systemd reads the files in the order of their names.
        create_directory(tier, *(DOCUMENTED[name] for name in sorted(DOCUMENTED)))
    # Each `install.sh` applies only its own file, which must not lock the engines out.
    create_directory(tier, GENERATED)
    stranger = subprocess.run([*as_user(ENGINE_USER + 1).split(), "ls", tier], capture_output=True, check=False)
    assert stranger.returncode != 0
    fleet = Fleet(services, tier, files=20)
    writer, reader = fleet.engine("m/v1"), fleet.engine("m/v1")
    if place == "disk":
        agent = fleet.agent("a", {reader: "v1"})
        fleet.wait_for_trouble("error", "read-only")
        assert "ReadWritePaths=DIR" in agent.text()
        assert 'trouble="read_only"} 1' in client.get(f"http://{agent.ready['ops']}/metrics").body.decode()
        agent.stop()
        services.drop_in = f"ReadWritePaths={tier}"
    fleet.agent("a", {reader: "v1"})
    router = services.router_of(fleet.index, [reader], access_log=True)
    for seed in range(10):
        writer.complete(body(seed))
    wait_until("the directory has its size", lambda: count(tier) <= 20)
    writer.complete(body(10))
    wait_until("a new prompt has credit", lambda: credit(router, body(10), reader) == 1_024)
    assert router.complete(body(10)).status == 200
    wait_until("doctor finds no error", lambda: not fleet.errors(), pause=0.5)


@pytest.mark.parametrize("denied", ["directory", "engines' files"])
def test_doctor_names_the_manuals_permissions(services: Services, in_memory: Path, denied: str) -> None:
    in_memory.chmod(0o755)
    tier = in_memory / "tier"
    # Without the ACL, only root can write to what root creates.
    create_directory(tier, f"d /dev/shm/cairn-tier 0770 {'root root' if denied == 'directory' else 'cairn cairn'} -")
    fleet = Fleet(services, tier, files=2)
    engine = fleet.engine("m/v1")
    if denied != "directory":
        engine.complete(body(0))
    agent = fleet.agent("a", {engine: "v1"})
    link = "docs/tiering.md#permissions"

    def has_link(key: str, problem: str, *options: str) -> bool:
        return any(problem in each["problem"] and link in each[key] for each in fleet.findings(*options))

    wait_until("the remedy has the link", lambda: has_link("change", "the agent can't use the directory"), pause=0.5)
    assert has_link("problem", "Permission denied", "--agent", agent.ready["ops"])


def test_agent_follows_the_service_of_a_tier(services: Services) -> None:
    port = Port()
    services.tier(listen=str(port), memory_mib=64, metrics={"listen": "127.0.0.1:0"})
    store = {"url": f"redis://localhost:{port.number}"}
    agent = services.agent(services.index(feature_level_delay_s=0), [{"url": services.engine().url}], store=[store])

    def is_followed() -> bool:
        return any(each["up"] for each in client.get(f"http://{agent.ready['ops']}/status").json().get("stores", {}).values())

    wait_until("the agent follows the tier", is_followed)
    port.release()
