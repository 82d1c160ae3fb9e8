"""The reference fleet: all that a large user turns on together, with simulated engines.

`cairn config` writes the files of three hosts, as in docs/deployment.md. Here they share loopback, so paths and ports are replaced.
The routers get their tenants, pools and queue from `cairn apply`. Clients reach the routers through Envoy, which speaks HTTP/2 to them.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import secrets
import signal
import ssl
import subprocess
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from http2_gateway import Http2Gateway
from monitors import Jaeger, Prometheus
from roles import Role, toml
from testbed import SimulatedEngine
from testkit import HANG_SECONDS, Port, cairn_binary, wait_until

HOSTS = ("a", "b", "c")
ROUTER_HOSTS = HOSTS[:2]
PORTS = {"index": 7400, "index-metrics": 7401, "agent": 7402, "router": 8080}
# Each host has an engine of each model, in this role.
ROLES = {"chat": ("both", "both", "both"), "coder": ("prefill", "decode", "decode")}
SLOTS = 8
# The GPUs of `chat` keep a prompt for about a minute, so users who return later need the directory.
GPU_BLOCKS = {"chat": 192, "coder": 512}
# In seconds. Slow steps keep the machine's load low, and its noise small next to the engines' times.
COSTS = {"step_base_s": 0.035, "decode_sequence_s": 0.0002, "decode_context_s": 2e-7, "prefill_token_s": 0.0005, "prefill_pair_s": 5e-9}
COSTS |= {"host_load_base_s": 0.001, "host_load_token_s": 1e-5, "shared_load_base_s": 0.005, "shared_load_token_s": 3e-5}
COSTS |= {"transfer_base_s": 0.005, "transfer_token_s": 2e-5}
# The recipes of docs/targets.md. The SLOs are loose, because the machine may be busy.
QUEUE = {
    "target_ttft_ms": 20_000,
    "target_tpot_ms": 250,
    "classes": {"voice": 10, "batch": -10},
    "class_targets": {"voice": {"target_ttft_ms": 3_000}, "batch": {"target_ttft_ms": 0, "target_tpot_ms": 0}},
    "service_tiers": {"flex": "batch"},
}
POOLS = [{"name": "chat", "aliases": ["assistant"]}]
TEAMS: dict[str, dict[str, Any]] = {"support": {"highest_class": 10, "models": ["chat"]}, "research": {}}


@dataclass(frozen=True)
class Outcome:
    """What a command has printed, and its exit status."""

    status: int
    text: str


class Fleet:
    """The processes, by names such as `index-a`, `agent-a`, `router-a`, `chat-a` and `coder-a`."""

    def __init__(self, folder: Path, stack: ExitStack, alert_speed: int) -> None:
        self.folder = folder
        self.files = folder / "cairn-config"
        # A busy disk can stall the index for longer than an alert waits.
        self._data = Path(stack.enter_context(TemporaryDirectory(prefix="cairn-reference-", dir="/dev/shm")))
        self.settings: dict[str, dict[str, Any]] = {}
        self.processes: dict[str, Role] = {}
        self.keys = {team: secrets.token_hex(16) for team in TEAMS}
        self._ports = {f"{name}-{host}": Port() for name in (*PORTS, *ROLES) for host in HOSTS}
        # The fleet holds this address, and nothing listens there.
        self.dead_end = Port()
        for port in (*self._ports.values(), self.dead_end):
            stack.callback(port.release)
        self.jaeger = Jaeger(folder, stack) if os.environ.get("JAEGER_BIN") else None
        self._generate()
        self.tls = ssl.create_default_context(cafile=self.files / "ca.pem")
        stack.callback(self._kill_all)
        for kinds in (("index", *ROLES), ("agent", "router")):
            with ThreadPoolExecutor(len(self.settings)) as pool:
                list(pool.map(self.start, [name for name in self.settings if name.startswith(kinds)]))
        self.apply()
        self.wait_for_routers()
        routers = {f"router-{host}": str(self._ports[f"router-{host}"]) for host in ROUTER_HOSTS}
        self.gateway = Http2Gateway(folder, routers, self.files / "ca.pem")
        stack.callback(self.gateway.stop)
        self.prometheus = Prometheus(self.files / "prometheus", stack, alert_speed)

    def url(self, name: str) -> str:
        """The address of an engine or a router."""
        return f"{'https' if name.startswith('router') else 'http'}://{self._ports[name]}"

    def engine(self, name: str) -> SimulatedEngine:
        return SimulatedEngine(self.processes[name])

    def start(self, name: str) -> None:
        kind = name.partition("-")[0]
        self.processes[name] = Role(cairn_binary(), "engine" if kind in ROLES else kind, name, self.settings[name], self.folder)

    def stop(self, name: str) -> None:
        """Stops a process as systemd does."""
        process = self.processes.pop(name)
        process.signal(signal.SIGTERM)
        assert process.wait() == 0, process.text()[-2_000:]

    def restart(self, name: str) -> None:
        self.stop(name)
        self.start(name)

    def kill(self, name: str) -> None:
        self.processes.pop(name).kill()

    def cairn(self, *arguments: str, **variables: str) -> Outcome:
        """Runs a command as an operator who has read `operator.env`, and has then set these variables."""
        words = shlex.split((self.files / "operator.env").read_text(), comments=True)
        environment = os.environ | dict(word.split("=", 1) for word in words if word != "export") | variables
        done = subprocess.run([cairn_binary(), *arguments], env=environment, capture_output=True, text=True, timeout=HANG_SECONDS)
        return Outcome(done.returncode, done.stdout or done.stderr)

    def json(self, *arguments: str, **variables: str) -> Any:
        outcome = self.cairn(*arguments, "--json", **variables)
        assert outcome.status == 0, outcome.text
        return json.loads(outcome.text)

    def apply(self, **sections: object) -> None:
        """Applies the fleet's configuration, with these sections instead of the usual ones."""
        tenants = [{"name": team, "api_key_file": f"{team}.key", **more} for team, more in TEAMS.items()]
        (self.files / "fleet.toml").write_text(toml({"tenant": tenants, "pool": POOLS, "queue": QUEUE} | sections))
        outcome = self.cairn("apply", str(self.files / "fleet.toml"))
        assert outcome.status == 0, outcome.text

    def doctor(self) -> Outcome:
        return self.cairn("doctor", "--engine-api-key-file", str(self.files / "engine-key"))

    def page(self, router: str, path: str) -> Any:
        """The JSON that a router's console reads."""
        token = (self.files / "operator-token").read_text().strip()
        request = urllib.request.Request(self.url(router) + path, headers={"authorization": f"Bearer {token}"})
        with urllib.request.urlopen(request, timeout=HANG_SECONDS, context=self.tls) as response:
            return json.load(response)

    def wait_for_routers(self) -> None:
        """Waits until each router is ready, as a load balancer does, and sends requests to all running engines."""
        engines = {self.url(name) for name in self.processes if name.startswith(tuple(ROLES))}

        def reaches_all(router: str) -> bool:
            try:
                urllib.request.urlopen(f"{self.url(router)}/readyz", timeout=HANG_SECONDS, context=self.tls).close()
            except urllib.error.HTTPError:
                return False
            return engines <= {worker["engine_url"] for worker in self.page(router, "/cairn/status")["workers"] if worker["eligible"]}

        wait_until("the routers reach all engines", lambda: all(reaches_all(f"router-{host}") for host in ROUTER_HOSTS), pause=0.5)

    def _kill_all(self) -> None:
        for name in list(self.processes):
            self.kill(name)

    def _generate(self) -> None:
        for arguments in (["generate", *(f"{host}.invalid" for host in HOSTS), "--tier-gib", "1", "--revision", "v1"], ["add-monitoring"]):
            subprocess.run([cairn_binary(), "config", "--dir", self.files, *arguments], check=True, capture_output=True)
        (self.files / "operator.env").write_text(self._moved((self.files / "operator.env").read_text()))
        targets = json.loads(self._moved((self.files / "prometheus/targets.json").read_text()))
        for group in targets:
            # A metrics port on loopback has no TLS.
            group["labels"]["__scheme__"] = "https" if group["labels"]["job"] == "cairn-router" else "http"
        (self.files / "prometheus/targets.json").write_text(json.dumps(targets))
        for team, key in self.keys.items():
            (self.files / f"{team}.key").write_text(key)
        for host in HOSTS:
            self._configure(host)

    def _moved(self, text: str) -> str:
        """A generated file with the addresses of this fleet."""
        for host in HOSTS:
            for name, number in PORTS.items():
                text = text.replace(f"{host}.invalid:{number}", str(self._ports[f"{name}-{host}"]))
        text = re.sub(r"\w\.invalid(?!:)", "127.0.0.1", text)
        assert ".invalid" not in text and "0.0.0.0" not in text, text
        return text

    def _configure(self, host: str) -> None:
        own = self.files / "hosts" / f"{host}.invalid"
        tier = self._data / f"tier-{host}"
        # Only the requests that a test follows are traced.
        telemetry = {"otlp_endpoint": self.jaeger.otlp if self.jaeger else "", "sample_ratio": 0.0}
        for file in own.glob("*.toml"):
            text = self._moved(file.read_text().replace("0.0.0.0:", f"{host}.invalid:")).replace("/etc/cairn", str(own))
            text = text.replace("/dev/shm/cairn-tier", str(tier)).replace("/var/lib/cairn", str(self._data / f"data-{host}"))
            self.settings[f"{file.stem}-{host}"] = tomllib.loads(text) | {"telemetry": telemetry}
        # Routers credit a directory only from a feature level that a new cluster reaches after this delay.
        self.settings[f"index-{host}"]["feature_level_delay_s"] = 0
        # Fewer log entries halve the fleet's CPU time in an unoptimised build.
        self.settings[f"index-{host}"]["batch_window_ms"] = 100
        if host in ROUTER_HOSTS:
            # A router that stops must outlast the job's backlog.
            self.settings[f"router-{host}"]["drain_grace_ms"] = 90_000
        agent = self.settings[f"agent-{host}"]
        agent["agent"]["host"] = host
        agent["directory"][0]["size_gib"] = 0.01
        [generated] = agent.pop("engine")
        agent["engine"] = []
        for model, roles in ROLES.items():
            name = f"{model}-{host}"
            agent["engine"].append(generated | {"url": self.url(name), "role": roles[HOSTS.index(host)], "max_num_seqs": SLOTS})
            self.settings[name] = {
                "listen": str(self._ports[name]),
                "model": model,
                "max_model_len": 8_192,
                "cache": {"block_size": 64, "gpu_blocks": GPU_BLOCKS[model], "directory": str(tier / model / generated["revision"])},
                "scheduler": {"max_num_seqs": SLOTS},
                "timing": {"custom": COSTS},
                "responses": {"stream_interval": 16},
                "security": {"cluster_token_file": str(own / "engine-key")},
                "telemetry": telemetry,
            }


@contextmanager
def running_fleet(folder: Path, alert_speed: int = 1) -> Iterator[Fleet]:
    """Starts the fleet, with its files and logs in `folder`. `alert_speed` divides all times in the alert rules."""
    with ExitStack() as stack:
        # Cairn rightly reports a fleet that lacks CPU time. This one needs a third of a core, so it goes first where that is permitted.
        with suppress(PermissionError):
            usual = os.getpriority(os.PRIO_PROCESS, 0)
            os.setpriority(os.PRIO_PROCESS, 0, usual - 10)
            stack.callback(os.setpriority, os.PRIO_PROCESS, 0, usual)
        yield Fleet(folder, stack, alert_speed)
