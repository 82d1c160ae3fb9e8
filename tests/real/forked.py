"""Starts engines through `fork_server.py`."""

import atexit
import json
import os
import select
import signal
import subprocess
from pathlib import Path

from fork_server import die_with_parent


class Forked:
    """A process of a fork server, with the methods of `subprocess.Popen` that tests use. Its exit status is unknown."""

    def __init__(self, pid: int) -> None:
        self.pid, self.pidfd = pid, os.pidfd_open(pid)

    def poll(self, seconds: float = 0) -> bool | None:
        return True if select.select([self.pidfd], [], [], seconds)[0] else None

    def wait(self, seconds: float) -> None:
        if not self.poll(seconds):
            raise subprocess.TimeoutExpired("vllm", seconds)

    def send_signal(self, number: int) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """Runs until the tests end. Its engines have Python's hash seed 0, but the variable `PYTHONHASHSEED` only if they ask for it."""

    def __init__(self, python: Path, environment: dict[str, str]) -> None:
        command, pipe = [python, Path(__file__).with_name("fork_server.py")], subprocess.PIPE
        environment = environment | {"PYTHONHASHSEED": "0"}
        self.child = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment, preexec_fn=die_with_parent)
        atexit.register(self.child.communicate)

    def fork(self, arguments: list[str], environment: dict[str, str], log: Path) -> Forked:
        """`environment` adds variables. They have no effect on what Python and the libraries have read at their start."""
        assert self.child.stdin and self.child.stdout
        print(json.dumps([arguments, environment, str(log)]), file=self.child.stdin, flush=True)
        line = self.child.stdout.readline()
        assert line, "the fork server exited; its error is in the captured output"
        return Forked(int(line))
