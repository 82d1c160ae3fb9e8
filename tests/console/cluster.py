"""Engines, a cluster and requests for the console's tests. Everything listens on 127.0.0.1."""

import contextlib
import json
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
CAIRN = os.environ.get("CAIRN_BIN", str(TARGET / "quick" / "cairn"))
TIMEOUT_S = 60
LOG = '[telemetry]\nlog = "warn"\n'


class Role:
    """A process of `cairn` that prints its addresses as JSON once it is ready."""

    def __init__(self, *arguments: str) -> None:
        command = [CAIRN, *arguments, "--json"]
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"{command} ended before it was ready"
        self.ready: dict[str, Any] = json.loads(line)

    def stop(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            self.process.wait(TIMEOUT_S)


@contextlib.contextmanager
def running(*arguments: str) -> Iterator[Role]:
    role = Role(*arguments)
    try:
        yield role
    finally:
        role.stop()


def engine(folder: Path, name: str) -> Role:
    """Starts a simulated engine with KV events."""
    config = folder / f"{name}.toml"
    events = '[events]\nendpoint = "tcp://127.0.0.1:0"\nreplay_endpoint = "tcp://127.0.0.1:0"\n'
    config.write_text(f'listen = "127.0.0.1:0"\nmodel = "cairn-demo"\nmax_model_len = 32768\n[timing]\nspeed = 4.0\n{events}{LOG}')
    return Role("engine", "--config", str(config))


def chat(router: str, messages: list[dict[str, str]]) -> None:
    """Sends a streamed chat request and reads the whole response."""
    body = {"model": "cairn-demo", "max_tokens": 12, "stream": True, "messages": messages}
    request = urllib.request.Request(f"{router}/v1/chat/completions", json.dumps(body).encode(), {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        response.read()


def exists(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_S):
            return True
    except urllib.error.HTTPError:
        return False


def wait(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)
