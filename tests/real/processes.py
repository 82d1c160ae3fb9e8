"""Starts and stops the processes of a test: real engines and a Cairn cluster."""

import functools
import json
import os
import pathlib
import signal
import subprocess
import tempfile
import urllib.error
import urllib.request

import pytest
import testkit
from fork_server import die_with_parent
from forked import ForkServer
from launcher import reserve_ports
from testkit import cairn_binary

HERE = pathlib.Path(__file__).resolve().parent
VLLM_DIR = pathlib.Path(os.environ.get("CAIRN_VLLM_DIR") or testkit.CACHE / "vllm")
MODEL = "tiny"
START_SECONDS = 600  # imports take 25 CPU seconds, and several processes start at once on few cores
STOP_SECONDS = 30
BLOCK = 32  # the smallest block size of vLLM's CPU attention
OPERATOR_TOKEN = "0f" * 16


def computes_bfloat16():
    """Whether bfloat16 is the faster type on this processor. On x86, PyTorch needs AVX-512 for that: with AVX2, matrix multiplication takes
    three times as long as with float32."""
    try:
        flags = pathlib.Path("/proc/cpuinfo").read_text().split()
    except OSError:
        return True
    return "avx512bw" in flags or "avx2" not in flags


# The engines' data type. Cache sizes are given in MiB of bfloat16; float32 needs twice that for the same number of tokens.
DTYPE, KV_SCALE = ("bfloat16", 1) if computes_bfloat16() else ("float32", 2)

LAYERS = 4  # as in tiny_model.py


def need_vllm():
    if not (VLLM_DIR / "ready").exists():
        pytest.skip(f"no vLLM in {VLLM_DIR}: run tests/real/setup.sh, or set CAIRN_VLLM_DIR")


HELD_PORTS = []


def free_ports(count):
    """TCP ports that no other process gets until the tests end. A server may take minutes before it listens."""
    return [reserve_ports(1, HELD_PORTS) for _ in range(count)]


def operators(directory):
    """The setting with which a router that has credentials admits `call` as an operator."""
    file = pathlib.Path(directory) / "operator-token"
    file.write_text(OPERATOR_TOKEN)
    return f'operator_token_file = "{file}"\n'


def call(url, body=None, headers=None, timeout=120, method=None):
    """Sends an HTTP request. Returns status, headers and body bytes. Raises an exception if the connection fails."""
    data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
    sent = {"content-type": "application/json", **(headers or {})}
    if "/cairn/" in url or "x-cairn-debug" in sent:
        sent["x-cairn-operator"] = OPERATOR_TOKEN
    request = urllib.request.Request(url, data=data, method=method, headers=sent)
    try:
        with urllib.request.urlopen(request, timeout=timeout) as response:
            return response.status, response.headers, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.headers, error.read()


def call_json(url, body=None, **more):
    status, _, response = call(url, body, **more)
    if status != 200:
        raise RuntimeError(f"{url} returned status {status}: {response[:500].decode(errors='replace')}")
    return json.loads(response) if response else None


def wait_until(what, check, seconds=testkit.HANG_SECONDS):
    """Waits for a condition of servers that may not respond yet."""
    return testkit.wait_until(what, check, seconds, ignore=(OSError, RuntimeError, ValueError, KeyError))


class Process:
    """A child process in its own session, with a log file."""

    def __init__(self, name, command, directory, env=None):
        self.name, self.command, self.env = name, [str(part) for part in command], env
        self.log = pathlib.Path(directory) / f"{name}.log"
        self.child = None
        self.start()

    def start(self):
        with open(self.log, "ab") as log:
            self.child = subprocess.Popen(
                self.command, stdout=log, stderr=log, stdin=subprocess.DEVNULL, env=self.env, process_group=0, preexec_fn=die_with_parent)

    def alive(self):
        return self.child.poll() is None

    def tail(self, lines=15):
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:])

    def signal(self, number):
        if self.alive():
            self.child.send_signal(number)

    def stop(self):
        """Sends SIGTERM, and SIGKILL after a timeout. Also kills remaining processes of its group."""
        self.signal(signal.SIGTERM)
        self.reap(STOP_SECONDS)

    def kill(self):
        self.signal(signal.SIGKILL)
        self.reap(STOP_SECONDS)

    def reap(self, seconds):
        try:
            self.child.wait(seconds)
        except subprocess.TimeoutExpired:
            self.child.kill()
            self.child.wait(STOP_SECONDS)
        try:
            os.killpg(self.child.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass


@functools.cache
def fork_server(**variables):
    """The fork server for engines that need these environment variables from their start."""
    env = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    env |= {
        "HF_HUB_OFFLINE": "1", "TRANSFORMERS_OFFLINE": "1", "VLLM_NO_USAGE_STATS": "1", "DO_NOT_TRACK": "1",
        "VLLM_SERVER_DEV_MODE": "1",  # enables /reset_prefix_cache
        "VLLM_CPU_OMP_THREADS_BIND": "nobind", "OMP_NUM_THREADS": "1", "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # runs the worker in the process of the engine core
        "VLLM_CACHE_ROOT": str(VLLM_DIR / "cache"), "LD_LIBRARY_PATH": str(VLLM_DIR / "stubs")}
    return ForkServer(VLLM_DIR / "venv" / "bin" / "python", env | variables)


def online(tmp_path_factory):
    """The `start_env` of an engine that downloads its model. All of them share one cache, and so one fork server."""
    return {"HF_HUB_OFFLINE": "0", "TRANSFORMERS_OFFLINE": "0", "HF_HUB_CACHE": str(tmp_path_factory.getbasetemp() / "engine-cache")}


class Engine(Process):
    """A real vLLM engine on CPU that publishes KV events.

    With `one_layer`, it caches as many tokens and computes them in a quarter of the time. That suits tests that only count cached tokens.
    `env` has variables that the running engine reads, and `start_env` those that Python or a library reads when it is loaded.
    """

    def __init__(
        self, name, directory, *, kv_mib=64, seqs=4, ranks=1, buffer_steps=10_000, arguments=(), one_layer=False, env=None, start_env=None
    ):
        need_vllm()
        self.server = fork_server(**start_env or {})
        # Each rank adds its number to the ports for events and their replay.
        self.port, self.events, self.replay = (reserve_ports(count, HELD_PORTS) for count in (1, ranks, ranks))
        self.url = f"http://127.0.0.1:{self.port}"
        events = {
            "enable_kv_cache_events": True, "publisher": "zmq", "topic": "", "buffer_steps": buffer_steps,
            "endpoint": f"tcp://*:{self.events}", "replay_endpoint": f"tcp://*:{self.replay}"}
        kv_bytes = (kv_mib << 20) * KV_SCALE
        if one_layer:
            kv_bytes //= LAYERS
            arguments = ["--load-format", "dummy", "--hf-overrides", '{"num_hidden_layers": 1}', *arguments]
        command = [
            "--model", VLLM_DIR / "model", "--data-parallel-size", ranks,
            "--served-model-name", MODEL, "--host", "127.0.0.1", "--port", self.port, "--dtype", DTYPE, "--max-model-len", 8192,
            "--max-num-seqs", seqs, "--block-size", BLOCK, "--kv-cache-memory-bytes", kv_bytes, "--enable-prefix-caching",
            "--enforce-eager", "--enable-prompt-tokens-details", "--kv-events-config", json.dumps(events), *arguments]
        super().__init__(name, command, directory, env or {})

    def start(self):
        self.child = self.server.fork(self.command, self.env, self.log)

    def wait(self):
        restarts = 0

        def healthy():
            nonlocal restarts
            # vLLM also selects free ports by itself. Another process can take one before vLLM listens there.
            if not self.alive() and restarts < 2 and "ddress already in use" in self.log.read_text(errors="replace"):
                restarts += 1
                self.log.write_text("")
                self.start()
            if not self.alive():
                pytest.fail(f"{self.name} exited:\n{self.tail(30)}")
            return call(self.url + "/health", timeout=2)[0] == 200

        wait_until(f"{self.name} to be healthy", healthy, START_SECONDS)
        return self

    def metric(self, name):
        """The sum of a metric over all label values."""
        return metric(self.url, name)


def metric(url, name):
    lines = call(url + "/metrics")[2].decode().splitlines()
    values = [float(line.rsplit(" ", 1)[1]) for line in lines if line.split("{")[0].split(" ")[0] == name]
    return sum(values)


class Cluster:
    """A Cairn cluster for the given engines: index nodes, an agent and routers, each in its own process.

    `stop` fails if an agent has rejected an event, unless the test `loses_events` on purpose.
    """

    def __init__(self, engines, *, index=3, routers=2, otlp="", router_extra="", agent_engines=None, index_extra="", loses_events=False):
        self.loses_events = loses_events
        self.directory = tempfile.mkdtemp(prefix="cairn-real-")
        print(f"logs of the cluster: {self.directory}")
        binary = cairn_binary()
        ports = free_ports(index + routers + 1 + index)
        self.index_ports, rest = ports[:index], ports[index:]
        self.router_ports, rest = rest[:routers], rest[routers:]
        agent_ops, index_ops = rest[0], rest[1:]
        telemetry = f'\n[telemetry]\notlp_endpoint = "{otlp}"\n'
        nodes = ", ".join(f'"http://127.0.0.1:{port}"' for port in self.index_ports)
        self.processes = []

        def start(name, role, text):
            path = pathlib.Path(self.directory) / f"{name}.toml"
            path.write_text(text)
            process = Process(name, [binary, role, "--config", path], self.directory)
            self.processes.append(process)
            return process

        peers = "".join(f'\n[[initial_members]]\nid = {i + 1}\naddress = "127.0.0.1:{port}"\n' for i, port in enumerate(self.index_ports))
        self.index = [
            start(f"index-{i + 1}", "index", f'cluster = "real"\nnode_id = {i + 1}\nlisten = "127.0.0.1:{port}"\nadvertise = "127.0.0.1:{port}"\n'
                  f'data_dir = "{self.directory}/index-{i + 1}"\nmetrics_listen = "127.0.0.1:{index_ops[i]}"\n{index_extra}\n{peers}{telemetry}')
            for i, port in enumerate(self.index_ports)]
        followed = "".join(agent_engines or (f'\n[[engine]]\nurl = "{engine.url}"\n' for engine in engines))
        self.agent = start("agent-1", "agent", f'data_dir = "{self.directory}/agent-1"\nindex = [{nodes}]\n\n[agent]\nid = "agent-1"\nhost = "host-1"\n\n'
                           f'[metrics]\nlisten = "127.0.0.1:{agent_ops}"\n{followed}{telemetry}')
        self.routers = [
            start(f"router-{i + 1}", "router", f'listen = "127.0.0.1:{port}"\nname = "router-{i + 1}"\nindex = [{nodes}]\nallow_policy_header = true\n'
                  f'data_dir = "{self.directory}/router-{i + 1}"\n{router_extra}\n{telemetry}')
            for i, port in enumerate(self.router_ports)]
        self.agents = {f"127.0.0.1:{agent_ops}": self.agent}
        self.agent_url = f"http://127.0.0.1:{agent_ops}"
        self.router_urls = [f"http://127.0.0.1:{port}" for port in self.router_ports]
        self.engines = engines

    def add_agent(self, host, engines):
        """Starts another agent, for the engines of another host."""
        nodes = ", ".join(f'"http://127.0.0.1:{port}"' for port in self.index_ports)
        sections = "".join(f'\n[[engine]]\nurl = "{engine.url}"\n' for engine in engines)
        path = pathlib.Path(self.directory) / f"agent-{host}.toml"
        address = f"127.0.0.1:{free_ports(1)[0]}"
        path.write_text(f'data_dir = "{self.directory}/agent-{host}"\nindex = [{nodes}]\n\n[agent]\nid = "agent-{host}"\nhost = "{host}"\n'
                        f'[metrics]\nlisten = "{address}"\n{sections}')
        self.agents[address] = Process(f"agent-{host}", [cairn_binary(), "agent", "--config", path], self.directory)
        self.processes.append(self.agents[address])

    def wait(self):
        for url in self.router_urls:
            wait_until(f"{url} to see every engine", lambda url=url: self.sees_all(url))
        return self

    def sees_all(self, url):
        for process in self.processes:
            if not process.alive():
                pytest.fail(f"{process.name} exited:\n{process.tail(30)}")
        workers = call_json(url + "/cairn/status")["workers"]
        fit = {w["engine_url"].rstrip("/") for w in workers if w["eligible"]}
        return all(engine.url in fit for engine in self.engines)

    def stop(self):
        try:
            for address, agent in self.agents.items():
                if agent.alive() and not self.loses_events:
                    wait_until("the agent's metrics", lambda address=address: call(f"http://{address}/livez"))
                    testkit.check_no_rejected_events(address)
        finally:
            for process in reversed(self.processes):
                process.stop()
