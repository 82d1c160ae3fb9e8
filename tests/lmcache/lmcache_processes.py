"""The processes that run LMCache's code."""

import json
import os
import re
import select
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from faulty_tier import FaultyTier
from fork_server import die_with_parent
from processes import MODEL, START_SECONDS, VLLM_DIR, Cluster, Process, call_json, free_ports
from testkit import CACHE, HANG_SECONDS, ROOT, wait_until

VERSIONS = ["0.5.6", "0.5.7"]
PASSWORD = "a-password-for-tests-0123456789ab"
LMCACHE_DIR = Path(os.environ.get("CAIRN_LMCACHE_DIR") or CACHE / "lmcache")
PYTHON = VLLM_DIR / "venv" / "bin" / "python"


def environment(version: str) -> dict[str, str]:
    """The environment of a process with this release of LMCache. Skips the test if it isn't installed."""
    if not (LMCACHE_DIR / "ready").exists() or not PYTHON.exists():
        pytest.skip("LMCache isn't installed: run tests/real/setup.sh and tests/lmcache/setup.sh")
    return dict(os.environ) | {
        "PYTHONPATH": f"{LMCACHE_DIR / version}:{LMCACHE_DIR / 'dependencies'}",
        "PYTHONDONTWRITEBYTECODE": "",
        "LD_LIBRARY_PATH": str(VLLM_DIR / "stubs"),
        "OMP_NUM_THREADS": "1",
        "DO_NOT_TRACK": "1",
        "LMCACHE_TRACK_USAGE": "false",
        "LMCACHE_DISABLE_BANNER": "1",
        "PYTHONFAULTHANDLER": "1",
        "LMCACHE_LOG_LEVEL": "WARNING",
    }


def documented(option: str) -> Any:
    """The JSON value that the manual recommends for an option."""
    text = (ROOT / "docs" / "lmcache.md").read_text().partition("pip install")[2]
    return json.loads(re.findall(rf"{option} '(.*?)'", text, re.DOTALL)[0])


class KvEngine:
    """A process of `kv_engine.py`."""

    def __init__(self, version: str) -> None:
        command = [PYTHON, Path(__file__).with_name("kv_engine.py")]
        pipe = subprocess.PIPE
        self.child = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment(version), preexec_fn=die_with_parent)

    def call(self, *call: object) -> Any:
        assert self.child.stdin and self.child.stdout
        print(json.dumps(call), file=self.child.stdin, flush=True)
        assert select.select([self.child.stdout], [], [], HANG_SECONDS)[0], f"{call} hangs"
        line = self.child.stdout.readline()
        assert line, f"the engine exited at {call}"
        return json.loads(line)

    def load(self, *prompt: str | int) -> int:
        """Returns the number of loaded chunks. All must be right."""
        results = self.call("load", *prompt)
        assert all(results), f"{results.count(False)} of {len(results)} loaded chunks have wrong bytes"
        return len(results)

    def stop(self) -> None:
        self.child.kill()
        self.child.communicate()


class MainSetUp:
    """The set-up of the manual: LMCache's server with a tier as its L2. The server reports to the index, and an agent follows the tier."""

    def __init__(self, version: str, directory: Path, start: Callable[[Any], Any], tier: FaultyTier) -> None:
        env = environment(version)
        self.tier = tier
        self.port, http_port, coordinator_port = free_ports(3)
        self.coordinator = f"http://127.0.0.1:{coordinator_port}"
        store = f'[[store]]\nurl = "redis://127.0.0.1:{tier.port}"\npassword_file = "{tier.password_file}"\n'
        sections = [store, 'chunks = "chunk=256; hash=blake3"\n']
        index = f'feature_level_delay_s = 0\nlmcache_listen = "127.0.0.1:{coordinator_port}"'
        self.cluster = start(Cluster([], index=1, routers=1, index_extra=index, agent_engines=sections))
        wait_until("the index to start", lambda: call_json(self.coordinator + "/healthz"), ignore=(OSError,))
        login = {"startup_nodes": f"127.0.0.1:{tier.relay_port}"} | tier.login(PASSWORD)
        options = (
            f"--host 127.0.0.1 --port {self.port} --http-host 127.0.0.1 --http-port {http_port} --l1-size-gb 0.25 --eviction-policy LRU "
            f"--instance-id server-1 --coordinator-url {self.coordinator} --coordinator-event-reporting "
            "--coordinator-advertise-ip 127.0.0.1 --coordinator-event-flush-interval 0.1 --coordinator-heartbeat-interval 1 "
            "--supported-transfer-mode engine_driven"  # the only one on CPU
        )
        adapter = json.dumps(documented("--l2-adapter") | login)
        command = [PYTHON, LMCACHE_DIR / version / "bin" / "lmcache", "server", *options.split(), "--l2-adapter", adapter]
        self.server = start(Process("lmcache", command, directory, env))
        self.server_url = f"http://127.0.0.1:{http_port}"

    def wait(self) -> None:
        def is_registered() -> bool:
            assert self.server.alive(), f"LMCache's server exited with {self.server.child.returncode}:\n{self.server.tail(30)}"
            return bool(call_json(self.coordinator + "/instances")["instances"])

        wait_until("LMCache's server to register", is_registered, START_SECONDS)

    def follow(self, engines: list[Any]) -> None:
        """Adds engines to the agent. They start after the index, which LMCache's server asks when they connect."""
        agent = self.cluster.agent
        agent.stop()
        with open(agent.command[-1], "a") as config:
            config.writelines(f'[[engine]]\nurl = "{engine.url}"\nrevision = "v1"\n' for engine in engines)
        agent.start()
        self.cluster.engines = engines
        self.cluster.wait()

    def credited(self, tokens: list[int], salt: str = "") -> int:
        """The tokens of a prompt that the router expects outside of the engines' own caches."""
        body = {"model": MODEL, "prompt": tokens} | ({"cache_salt": salt} if salt else {})
        candidates = call_json(self.cluster.router_urls[0] + "/cairn/explain", body)["candidates"]
        return min((each.get("cpu_tokens") or 0) + (each.get("shared_tokens") or 0) for each in candidates)
