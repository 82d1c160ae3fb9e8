"""Processes of the program, and the settings that they get."""

from __future__ import annotations

import json
import os
import pathlib
import select
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

from testkit import HANG_SECONDS

STOP_SECONDS = 10.0
Settings = Mapping[str, object]


class NotStarted(Exception):
    """A process didn't start. This is no finding about the behaviour under test."""


def toml(settings: Settings, section: str = "") -> str:
    """Settings as TOML: first plain values, then mappings as sections and lists of mappings as repeated sections."""
    plain, sections = [], []
    for name, value in settings.items():
        path = f"{section}{name}"
        if isinstance(value, Mapping):
            sections.append(f"\n[{path}]\n{toml(value, path + '.')}")
        elif isinstance(value, list) and value and isinstance(value[0], Mapping):
            sections.extend(f"\n[[{path}]]\n{toml(each, path + '.')}" for each in value)
        else:
            plain.append(f"{name} = {json.dumps(value)}\n")
    return "".join(plain + sections)


class Process:
    """A process of a scenario. Roles end by themselves when their standard input closes."""

    def __init__(self, name: str, command: Sequence[str], folder: pathlib.Path) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)

    def first_line(self) -> str:
        """The first line that it prints."""
        assert self._process.stdout is not None
        ready, _, _ = select.select([self._process.stdout], [], [], HANG_SECONDS)
        line = self._process.stdout.readline().decode() if ready else ""
        if not line:
            raise NotStarted(f"{self.name} isn't ready: {self.text()[-600:]}")
        return line

    def text(self) -> str:
        """What it has written to standard error."""
        return self.log.read_text(errors="replace")

    def cpu_seconds(self) -> float:
        """The processor time that it has used."""
        fields = pathlib.Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def peak_bytes(self) -> int:
        """The most memory that it has had."""
        return int(pathlib.Path(f"/proc/{self._process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) << 10

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def wait(self) -> int:
        """Waits for its end. Returns its exit status."""
        return self._process.wait(HANG_SECONDS)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait(STOP_SECONDS)

    def stop(self) -> None:
        if self._process.poll() is None:
            self._process.terminate()
            try:
                self._process.wait(STOP_SECONDS)
            except subprocess.TimeoutExpired:
                self.kill()


class Role(Process):
    """A role of the program with its own configuration."""

    def __init__(self, program: pathlib.Path, role: str, name: str, settings: Settings, folder: pathlib.Path) -> None:
        config = folder / f"{name}.toml"
        config.write_text(toml(settings))
        super().__init__(name, [str(program), role, "--json", "--end-with-stdin", "--config", str(config)], folder)
        self.ready: Any = json.loads(self.first_line())
