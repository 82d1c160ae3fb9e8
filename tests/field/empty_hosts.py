"""A workstation and empty hosts, each with namespaces of its own. Their network has no route to any other.

Cairn, its units and the commands of a page are real. empty_hosts.sh stands in for ssh, apt and vLLM, and with service.py for systemd.
"""

import os
import subprocess
from pathlib import Path

import pytest
from testkit import HANG_SECONDS, ROOT, cairn_binary, tool

STAND_INS = ("boot", "ssh", "scp", "sudo", "apt", "systemctl", "vllm")
# All processes end with the first one of this PID namespace, which ends when its standard input closes.
UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
NETWORK = """
mount -t tmpfs -o mode=755 run /run
ip link set lo up
ip link add bridge type bridge
ip address add 10.0.0.254/24 dev bridge
ip link set bridge up
echo ready
read -r
"""


class Workstation:
    """Runs commands as a user does in one terminal: functions and exported variables last from one call to the next."""

    def __init__(self, folder: Path) -> None:
        for name in ("ip", "unshare", "nsenter", "systemd-analyze", "systemd-sysusers", "curl", "openssl"):
            tool(name)
        if os.geteuid() != 0:
            pytest.skip("network namespaces need root: docs/deployment.md is NOT tested")
        self.folder = folder
        programs = folder / "bin"
        programs.mkdir()
        for name in STAND_INS:
            (programs / name).symlink_to(ROOT / "tests/field/empty_hosts.sh")
        (folder / "variables").touch()
        self._environment = {
            "PATH": f"{programs}:/usr/sbin:/usr/bin:/sbin:/bin",
            "CAIRN_BIN": str(cairn_binary()),
            "CAIRN_DEPLOY": str(ROOT / "deploy"),
            "LOGS": str(folder),
        }
        pipe = subprocess.PIPE
        self._first = subprocess.Popen([*UNSHARE, "bash", "-ec", NETWORK], env=self._environment, stdin=pipe, stdout=pipe)
        assert self._first.stdout is not None
        if not self._first.stdout.readline():
            pytest.skip("this machine doesn't permit namespaces or bridges: docs/deployment.md is NOT tested")

    def attempt(self, commands: str) -> subprocess.CompletedProcess[str]:
        """Runs commands until one fails."""
        namespaces = f"/proc/{self._first.pid}/ns"
        enter = ["nsenter", f"--net={namespaces}/net", f"--mount={namespaces}/mnt", f"--pid={namespaces}/pid_for_children"]
        script = f'cd "$LOGS"; source variables; cairn() {{ "$CAIRN_BIN" "$@"; }}\n{commands}\n{{ export -p; declare -f; }} >variables'
        command = [*enter, "bash", "-eo", "pipefail", "-c", script]
        return subprocess.run(
            command, env=self._environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=HANG_SECONDS, check=False
        )

    def run(self, commands: str) -> str:
        """Runs commands that must succeed. Returns their output."""
        done = self.attempt(commands)
        assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout

    def stop(self) -> None:
        self._first.communicate(timeout=HANG_SECONDS)
