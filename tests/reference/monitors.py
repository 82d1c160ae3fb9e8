"""A real Prometheus with the alert rules that we ship, and a real Jaeger."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import client
from testkit import ROOT, Port, tool, wait_until

# The fleet's other processes end when their standard input closes. This gives these two the same end if the test is killed.
ENDS_WITH_STDIN = 'exec 3<&0; "$@" & read -r _ <&3; kill -KILL $!; wait'


def start(command: Sequence[str | Path], log: Path, stack: ExitStack, variables: Mapping[str, str]) -> None:
    with log.open("wb") as file:
        shell: list[str | Path] = ["sh", "-c", ENDS_WITH_STDIN, "sh", *command]
        stack.enter_context(subprocess.Popen(shell, stdin=subprocess.PIPE, stdout=file, stderr=file, env={**os.environ, **variables}))


def reserve(stack: ExitStack) -> Port:
    port = Port()
    stack.callback(port.release)
    return port


def sped_up(rules: str, speed: int) -> str:
    """Alert rules whose waits and windows are divided by `speed`."""

    def shorter(found: re.Match[str]) -> str:
        return f"{found[1]}{int(found[2]) * {'s': 1_000, 'm': 60_000}[found[3]] // speed}ms"

    return re.sub(r"(for: |offset |\[)(\d+)([sm])\b", shorter, rules) if speed > 1 else rules


class Prometheus:
    """Runs with the files of `cairn config add-monitoring`, but scrapes each second."""

    def __init__(self, folder: Path, stack: ExitStack, alert_speed: int) -> None:
        config = folder / "prometheus.yml"
        config.write_text(config.read_text().replace("15s", "1s"))
        (folder / "alerts.yml").write_text(sped_up((ROOT / "deploy/prometheus/alerts.yml").read_text(), alert_speed))
        port = reserve(stack)
        self.url = f"http://{port}"
        flags = [f"--config.file={config}", f"--storage.tsdb.path={folder}/data", f"--web.listen-address={port}"]
        start([tool("prometheus"), *flags], folder / "log", stack, {})
        wait_until("Prometheus is ready", lambda: client.get(f"{self.url}/-/ready").status == 200, ignore=(OSError,))

    def api(self, path: str, **parameters: object) -> Any:
        body = client.get(f"{self.url}/api/v1/{path}?{urlencode(parameters)}").json()
        assert body["status"] == "success", (parameters, body)
        return body["data"]

    def query(self, expression: str, **parameters: object) -> list[tuple[dict[str, str], float]]:
        """The labels and the value of each series."""
        return [(row["metric"], float(row["value"][1])) for row in self.api("query", query=expression, **parameters)["result"]]

    def firing(self) -> list[Any]:
        return [alert for alert in self.api("alerts")["alerts"] if alert["state"] == "firing"]


class Jaeger:
    """The program in JAEGER_BIN."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        ports = {name: reserve(stack) for name in ("HTTP", "GRPC", "OTLP")}
        self.url = f"http://{ports['HTTP']}"
        self.otlp = f"http://{ports['OTLP']}"
        variables = {f"JAEGER_{name}_PORT": str(port.number) for name, port in ports.items()}
        start([os.environ["JAEGER_BIN"], "--config", ROOT / "tests/real/jaeger.yaml"], folder / "jaeger.log", stack, variables)
        wait_until("Jaeger listens", lambda: client.get(self.url).status, ignore=(OSError,))

    def spans(self, trace: str) -> dict[str, dict[str, Any]]:
        """The attributes of a trace's spans, by the span's name."""
        return dict(self._spans(f"/{trace}"))

    def workers_of_failed_requests(self) -> list[str]:
        search = urlencode({"service": "cairn-router", "tags": '{"cairn.notable":"failed"}'})
        return [tags["worker"] for name, tags in self._spans(f"?{search}") if name == "router.request" and "worker" in tags]

    def _spans(self, query: str) -> list[tuple[str, dict[str, Any]]]:
        traces = client.get(f"{self.url}/api/traces{query}").json()["data"] or []
        return [(span["operationName"], {tag["key"]: tag["value"] for tag in span["tags"]}) for each in traces for span in each["spans"]]
