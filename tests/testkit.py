"""What the Python suites share: the programs that they run, ports, and waiting for a condition."""

import json
import os
import shutil
import signal
import socket
import subprocess
import time
import tomllib
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import pytest

ROOT = Path(__file__).resolve().parents[1]
CACHE = Path.home() / ".cache" / "cairn"
# A bound against hangs. It says nothing about speed.
HANG_SECONDS = 120
Result = TypeVar("Result")


def cairn_binary() -> Path:
    """The program under test: CAIRN_BIN, or the build with the profile `quick`."""
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
    path = Path(os.environ.get("CAIRN_BIN") or target / "quick" / "cairn")
    if not path.exists():
        pytest.fail(f"{path} is missing: run `cargo xtask verify build`, or set CAIRN_BIN")
    return path.resolve()


def version(root: Path = ROOT) -> str:
    """The version of the source."""
    return str(tomllib.loads((root / "Cargo.toml").read_text())["workspace"]["package"]["version"])


def tool(*names: str) -> str:
    """The first of these programs that is installed. Skips the test if none is."""
    folders = [CACHE / "python/bin", CACHE / "node/node_modules/.bin", os.environ.get("KUBE_BIN"), os.environ["PATH"], CACHE / "bin"]
    for name in names:
        if found := shutil.which(name, path=os.pathsep.join(str(folder) for folder in folders if folder)):
            return found
    pytest.skip(f"{names[0]} isn't installed")


def chromium_options() -> dict[str, Any]:
    """Playwright's arguments for the installed Chromium. Without these flags, it looks for updates."""
    return {
        "executable_path": os.environ.get("CHROMIUM") or tool("chromium", "chromium-browser", "google-chrome"),
        "args": ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run", "--disable-quic"],
    }


def run(name: str, *arguments: str | Path) -> None:
    """Runs a tool in the repository's root. It must succeed."""
    subprocess.run([tool(name), *arguments], cwd=ROOT, check=True)


def wait_until(
    what: str,
    check: Callable[[], Result | None],
    seconds: float = HANG_SECONDS,
    pause: float = 0.1,
    ignore: tuple[type[Exception], ...] = (),
) -> Result:
    """Polls `check` until it returns a true value, and returns that. Exceptions in `ignore` mean "not yet"."""
    deadline, last = time.monotonic() + seconds, None
    while time.monotonic() < deadline:
        try:
            if found := check():
                return found
        except ignore as error:
            last = error
        time.sleep(pause)
    raise TimeoutError(f"not within {seconds} s: {what}") from last


class Port:
    """A port that only its holder's processes get, also while none of them listens there.

    A socket that is bound and never listens keeps the port. Programs with SO_REUSEADDR can listen on it nevertheless.
    """

    def __init__(self, host: str = "127.0.0.1") -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((host, 0))
        self.host = host
        self.number: int = self._socket.getsockname()[1]

    def __str__(self) -> str:
        return f"{self.host}:{self.number}"

    def release(self) -> None:
        self._socket.close()


class Role:
    """A process of `cairn` that prints its addresses as JSON once it is ready."""

    def __init__(self, *arguments: str | Path) -> None:
        self.process = subprocess.Popen([cairn_binary(), *arguments, "--json"], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"cairn {arguments} ended before it was ready"
        self.ready: dict[str, Any] = json.loads(line)

    def stop(self) -> None:
        self.process.send_signal(signal.SIGINT)
        self.process.wait(HANG_SECONDS)


def check_no_rejected_events(agent: str) -> None:
    """Fails if the agent with this metrics address has rejected a KV event. Each test on a real engine ends with this check."""
    with urllib.request.urlopen(f"http://{agent}/metrics", timeout=HANG_SECONDS) as response:
        lines = response.read().decode().splitlines()
    rejected = [line for line in lines if line.startswith("cairn_agent_refused_total") and float(line.split()[-1]) > 0]
    assert not rejected, f"the agent has rejected events: {rejected}"
