"""Starts Mooncake's store and real engines with the commands of docs/stores.md, and what a CPU needs."""

import contextlib
import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import paced_engines
import processes
import pytest
from engine_commands import PROGRAMS, REST, words
from fork_server import enter_network
from pacing import COSTS
from processes import MODEL, Process, free_ports, metric, wait_until
from testkit import CACHE, ROOT, tool

MOONCAKE_DIR = Path(os.environ.get("CAIRN_MOONCAKE_DIR") or CACHE / "mooncake")
# The page's hosts are all on loopback here.
PAGE = re.sub(r"10\.0\.0\.\d+", "127.0.0.1", (ROOT / "docs/stores.md").read_text())
MASTER_METRICS = "http://127.0.0.1:9003"
STORE_SIZE = "512MB"
# The order of an engine's commands on the page.
ROLES = ("both", "prefill", "decode")
GPU_TOKENS = 4_096
# Greedy outputs in bfloat16 can depend on where a prefill begins.
FLOAT32 = "--dtype=float32"
TOKEN_BYTES = 4_096


class Engine(Protocol):
    url: str

    def wait(self) -> object: ...

    def stop(self) -> None: ...


@dataclass(frozen=True)
class Command:
    variables: dict[str, str]
    flags: list[str]


def command_of(kind: str, role: str) -> Command:
    found = re.findall(rf"^((?:\w+=\S+ )*){PROGRAMS[kind]} (--{REST})", PAGE, re.MULTILINE)
    variables, flags = dict(zip(ROLES, found, strict=True))[role]
    return Command(dict(word.split("=") for word in variables.split()), list(words(flags)))


@contextlib.contextmanager
def own_network() -> Iterator[None]:
    """Moves this thread into a network namespace that has only loopback, because Mooncake and the engines listen on all interfaces."""

    def forget_fork_servers() -> None:
        """An engine is in the namespace of the server that forks it."""
        processes.fork_server.cache_clear()
        paced_engines.launcher.cache_clear()

    # The process ends when its standard input closes.
    command, pipe = [tool("unshare"), "--net", "sh", "-c", f"{tool('ip')} link set lo up && echo && cat"], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as holder, open("/proc/thread-self/ns/net") as home:
        assert holder.stdout
        if not holder.stdout.readline():
            pytest.skip("network namespaces need root: Mooncake's store is NOT tested")
        enter_network(f"/proc/{holder.pid}/ns/net")
        forget_fork_servers()
        try:
            yield
        finally:
            forget_fork_servers()
            enter_network(f"/proc/{os.getpid()}/fd/{home.fileno()}")


class Store:
    """Mooncake's master, and one client that lends its memory."""

    def __init__(self, folder: Path) -> None:
        if not MOONCAKE_DIR.is_dir():
            pytest.skip(f"no Mooncake in {MOONCAKE_DIR}: run tests/real/setup_mooncake.sh, or set CAIRN_MOONCAKE_DIR")
        self._folder = folder
        self.master = self._start("mooncake_master")
        wait_until("the master listens", lambda: processes.call(f"{MASTER_METRICS}/metrics"))
        self.client = self._start("mooncake_client", f"--global_segment_size={STORE_SIZE}")
        self.wait()

    def wait(self) -> None:
        wait_until("the store has memory", lambda: metric(MASTER_METRICS, "master_total_capacity_bytes"))

    def empty(self) -> None:
        """Restarts the client. The master forgets its blocks once it has missed the client's heartbeats."""
        self.client.kill()
        wait_until("the store has no memory", lambda: not metric(MASTER_METRICS, "master_total_capacity_bytes"))
        self.client.start()
        self.wait()

    def used_bytes(self) -> int:
        return int(metric(MASTER_METRICS, "master_allocated_bytes"))

    def wait_for(self, used_bytes: int) -> None:
        """Engines write after the response. The master allocates memory before a write, and serves the block after it."""

        def has_written() -> bool:
            if self.used_bytes() < used_bytes:
                return False
            steps = ("start", "start_failed", "end", "revoke")
            started, *ended = (metric(MASTER_METRICS, f"master_batch_put_{step}_items_total") for step in steps)
            return bool(started <= sum(ended))

        wait_until("the store has the blocks", has_written)

    def stop(self) -> None:
        self.client.kill()
        self.master.kill()

    def _start(self, program: str, *more: str) -> Process:
        [flags] = re.findall(rf"^{program} (--{REST})", PAGE, re.MULTILINE)
        return Process(program, [MOONCAKE_DIR / "bin" / program, *words(flags), *more], self._folder, {"PYTHONPATH": str(MOONCAKE_DIR)})


def vllm(role: str, name: str, model: Path, folder: Path, gpu_tokens: int = GPU_TOKENS, cpu_tokens: int = 0) -> Engine:
    """With `cpu_tokens`, an aggregated engine also has a CPU cache of its own."""
    paced_engines.need_vllm_release(0, 36)
    command = command_of("vllm", role)
    [config] = re.findall(r"```json\n(.*?)```", PAGE, re.DOTALL)
    config_file = folder / command.variables["MOONCAKE_CONFIG_PATH"]
    if not config_file.exists():
        config_file.write_text(config)

    [port] = free_ports(1)
    at = command.flags.index("--kv-transfer-config") + 1
    transfer = json.loads(command.flags[at])
    *nixl, store = transfer["kv_connector_extra_config"].get("connectors", [transfer])
    store["kv_connector_module_path"] = "mooncake_store_on_cpu"
    store["kv_connector_extra_config"]["lookup_rpc_port"] = port
    for connector in nixl:
        transfer["kv_buffer_device"] = connector["kv_buffer_device"] = "cpu"
    if cpu_tokens:
        size = {"cpu_bytes_to_use": cpu_tokens * TOKEN_BYTES}
        own = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": size}
        transfer = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"connectors": [own, store]}}
    command.flags[at] = json.dumps(transfer)

    sizes = [f"--kv-cache-memory-bytes={gpu_tokens * TOKEN_BYTES}", f"--max-model-len={gpu_tokens // 2}"]
    arguments = [*command.flags, FLOAT32, f"--model={model}", *sizes]
    variables = {"MOONCAKE_CONFIG_PATH": str(config_file)}
    variables |= {"VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1", "VLLM_NIXL_SIDE_CHANNEL_PORT": str(port), "UCX_NET_DEVICES": "lo"}
    modules = {"PYTHONPATH": f"{MOONCAKE_DIR}{os.pathsep}{Path(__file__).parent}"}
    return processes.Engine(name, folder, arguments=arguments, env=variables, start_env=modules)


def sglang(role: str, name: str, model: Path, folder: Path) -> Engine:
    command = command_of("sglang", role)
    # The launcher looks for the form with an equals sign.
    flags = words(re.sub(r"(--disaggregation-transfer-backend) ", r"\1=", shlex.join(command.flags)))
    arguments = [*flags, FLOAT32, f"--model-path={model}", f"--served-model-name={MODEL}", "--load-format=auto"]
    if role == "prefill":
        arguments.append(f"--disaggregation-bootstrap-port={free_ports(1)[0]}")
    if role == "decode":
        # The default needs CUDA.
        arguments.append("--disaggregation-decode-retraction-backup=cpu_tensor")
    variables = command.variables | {"PYTHONPATH": str(MOONCAKE_DIR), "SGLANG_HOST_IP": "127.0.0.1", "UCX_NET_DEVICES": "lo"}
    unused_timing = dict.fromkeys(COSTS, 1e-9)
    deployment = paced_engines.Deployment(unused_timing, GPU_TOKENS, slots=4, block_size=64, arguments=arguments, environment=variables)
    return paced_engines.Engine("sglang", deployment, name, folder)
