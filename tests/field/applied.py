"""A cluster whose routers follow what `cairn apply` stores."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Sequence
from typing import Any

from mock_engine import MockEngine
from roles import Role, Settings, toml
from testbed import Router, Testbed
from testkit import HANG_SECONDS, Port


class Cluster:
    """An index node that can restart, an agent and its mock engine."""

    def __init__(self, bed: Testbed, **node: object) -> None:
        self.bed = bed
        self.file = bed.folder / "fleet.toml"
        self.engine = MockEngine()
        self._port = Port()
        self.index = str(self._port)
        self.settings = {"cluster": "c", "listen": self.index, "advertise": self.index, "data_dir": str(bed.folder / "index"), **node}
        self.node = self.start_node()
        bed.agent(self.index, [{"url": self.engine.url, "kind": "vllm", "events": "off"}])

    def start_node(self) -> Role:
        self.node = self.bed._role(self.bed.program, "index", self.settings)
        return self.node

    def restore(self, backup: object) -> str:
        """Replaces the node's data with a backup. Returns the command's warnings."""
        self.node.kill()
        shutil.rmtree(str(self.settings["data_dir"]))
        command = [str(self.bed.program), "index", "snapshot", "restore", str(backup), "--config", str(self.node.log.with_suffix(".toml"))]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=True)
        self.start_node()
        return done.stderr

    def router(self, name: str = "router", **settings: object) -> Router:
        """Starts a router that follows the cluster. Routers of one `name` have one data directory."""
        own = {"follow": "cluster", "data_dir": str(self.bed.folder / name), "operator_token_file": self.bed.operator_token_file}
        return self.bed.router_of(self.index, [], **(own | settings))

    def serving(self, *names: str, **settings: object) -> list[Router]:
        """Starts routers, and waits until they know the engine."""
        routers = [self.router(name, **settings) for name in names]
        for router in routers:
            router.wait_for([self.engine])
        return routers

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        command = [str(self.bed.program), *map(str, arguments), "--index", self.index]
        return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)

    def try_apply(self, sections: Settings, *options: object) -> subprocess.CompletedProcess[str]:
        self.file.write_text("# the fleet\n" + toml({name: value for name, value in sections.items() if value}))
        return self.run("apply", self.file, *options)

    def apply(self, *options: object, **sections: object) -> Any:
        """Applies sections, and expects every router to follow."""
        done = self.try_apply(sections, "--json", *options)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    def findings(self, routers: Sequence[Router], check: str) -> list[Any]:
        report = self.run("doctor", "--json", "--router", ",".join(router.url for router in routers))
        return [finding for finding in json.loads(report.stdout)["findings"] if finding["check"] == check]
