"""What a scenario starts: engines of today's program, and roles of the program under test in front of them."""

from __future__ import annotations

import json
import os
import pathlib
import re
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cached_property
from typing import Any, Protocol, Self

import client
from roles import NotStarted, Process, Role, Settings
from testkit import HANG_SECONDS, Port, Result, wait_until

# What a router knows of an engine is read again this often.
CHECK_MS = 100
# The options that keep a command away from the default addresses, where somebody else's processes may listen.
ADDRESSES = {"doctor": {"--index", "--router"}, "status": {"--index"}}
OPERATOR_TOKEN = "0f1e2d3c4b5a69788796a5b4c3d2e1f0"
TOKEN_FILE = "testbed-operator-token"
TOKEN_VARIABLE = "CAIRN_OPERATOR_TOKEN_FILE"
# With one of these settings, a router may take nobody on loopback for an operator.
CREDENTIALS = re.compile(r'"(tenant|tenants_file|fleet_file|engine_api_key_file|engine_admin_key_file|api_key_file|pass_through_url)"')


class Engine(Protocol):
    """Anything that has an engine's API."""

    url: str


class SimulatedEngine:
    """`cairn engine` of today's program, whose behaviour follows the sources of vLLM and SGLang."""

    def __init__(self, role: Role) -> None:
        self.role = role
        self.url: str = role.ready["http"]

    def complete(self, body: object) -> client.Response:
        return client.post(f"{self.url}/v1/completions", body)

    def control(self, path: str, body: object = None) -> None:
        """Calls an endpoint that changes the engine's state."""
        response = client.post(self.url + path, {} if body is None else body)
        if response.status != 200:
            raise NotStarted(f"the simulated engine refused {path}: {response}")


class Router:
    """A router under test."""

    def __init__(self, role: Role) -> None:
        self.role = role
        self.url: str = role.ready["http"]

    def complete(
        self, body: object, headers: client.Headers | None = None, timeout: float = HANG_SECONDS
    ) -> client.Response:
        return client.post(f"{self.url}/v1/completions", body, headers, timeout)

    def complete_all(self, bodies: Sequence[object], gap: float) -> None:
        """Sends requests one after the other, without waiting for their responses in between."""
        clients = []
        for body in bodies:
            clients.append(threading.Thread(target=self.complete, args=(body,)))
            clients[-1].start()
            time.sleep(gap)
        for each in clients:
            each.join()

    def explain(self, body: object, query: str = "") -> Any:
        """How a request would be routed."""
        return client.post(f"{self.url}/cairn/explain?{query}", body).json()

    def status(self) -> Any:
        return client.get(f"{self.url}/cairn/status").json()

    def reaches(self, engines: Sequence[Engine]) -> bool:
        """Whether requests may go to all of these engines."""
        fit = {worker["engine_url"] for worker in self.status()["workers"] if worker["eligible"] and worker["pool"]}
        return all(engine.url in fit for engine in engines)

    def knows_loads(self, engines: Sequence[Engine]) -> bool:
        """Whether the router has a fresh load report from each rank of these engines."""
        ranks = tuple(f"{engine.url}#" for engine in engines)
        workers = client.get(f"{self.url}/cairn/fleet").json()["workers"]
        return all(worker["kv_usage"] is not None for worker in workers if worker["worker"].startswith(ranks))

    def wait_for(self, engines: Sequence[Engine]) -> None:
        """Ends the scenario as not started unless the router reaches these engines soon."""
        wait_until("the router reaches all engines", lambda: self.reaches(engines))


class Testbed:
    """The processes of one scenario. All end with the `with` block."""

    def __init__(self, program: pathlib.Path, today: pathlib.Path, folder: pathlib.Path) -> None:
        self.program = program
        self.today = today
        self.folder = folder
        self._processes = ExitStack()
        self._started = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._processes.close()

    def eventually(self, what: str, seconds: float, check: Callable[[], Result | None], pause: float = 0.05) -> Result:
        """Asserts that `check` becomes true. `seconds` only limits the wait for another program than today's."""
        try:
            return wait_until(what, check, HANG_SECONDS if self.program == self.today else seconds, pause)
        except TimeoutError as error:
            raise AssertionError(str(error)) from error

    def start(self, name: str, arguments: Sequence[str]) -> Process:
        """Starts any command of the program under test."""
        process = Process(name, [str(self.program), *arguments], self.folder)
        self._processes.callback(process.stop)
        return process

    def run(self, *arguments: str) -> str:
        """What a command of the program under test prints."""
        if not {"--config", "--help"} & set(arguments):
            named = {str(argument).partition("=")[0] for argument in arguments}
            lacking = ADDRESSES.get(arguments[0], set()) - named
            assert not lacking, f"without {sorted(lacking)}, `cairn {arguments[0]}` reads whatever listens at the default address"
        done = subprocess.run(
            [str(self.program), *arguments], capture_output=True, text=True, timeout=HANG_SECONDS, check=False
        )
        return done.stdout

    def _role(self, program: pathlib.Path, role: str, settings: Settings) -> Role:
        self._started += 1
        started = Role(program, role, f"{role}-{self._started}", settings, self.folder)
        self._processes.callback(started.stop)
        return started

    def _data(self, role: str) -> str:
        return str(self.folder / f"data-{role}-{self._started}")

    def engine(self, **settings: object) -> SimulatedEngine:
        """Starts a simulated engine, by default one that needs no time."""
        defaults = {"listen": "127.0.0.1:0", "model": "m", "timing": {"speed": 0.0}}
        return SimulatedEngine(self._role(self.today, "engine", {**defaults, **settings}))

    def router(
        self, engines: Sequence[Engine], roles: Sequence[str] = (), wait: bool = True, **settings: object
    ) -> Router:
        """Starts a router that has these engines in its configuration."""
        parts = roles or ["both"] * len(engines)
        sections = [{"url": engine.url, "role": part} for engine, part in zip(engines, parts, strict=True)]
        return self._router({"engine": sections, **settings}, engines if wait else ())

    def _router(self, settings: Settings, engines: Sequence[Engine]) -> Router:
        # Most engines here take no time, so a router would learn only the machine's noise. A test of learning sets `learn_speeds`.
        config = {"listen": "127.0.0.1:0", "health_check_interval_ms": CHECK_MS, "learn_speeds": False, **settings}
        text = json.dumps(config)
        if CREDENTIALS.search(text) and "operator_token_file" not in text:
            config["operator_token_file"] = self.operator_token_file
        router = Router(self._role(self.program, "router", config))
        if str(config.get("operator_token_file")).endswith(TOKEN_FILE):
            self.act_as_operator(router.url)
        if engines:
            router.wait_for(engines)
        return router

    @cached_property
    def operator_token_file(self) -> str:
        """The token for routers that need one. Commands find it until the scenario ends."""
        file = self.folder / TOKEN_FILE
        file.write_text(OPERATOR_TOKEN)
        os.environ[TOKEN_VARIABLE] = str(file)
        self._processes.callback(os.environ.pop, TOKEN_VARIABLE, None)
        return str(file)

    def act_as_operator(self, url: str, token: str = OPERATOR_TOKEN) -> None:
        """Lets `client` send a token to a router's operator paths."""
        address = url.partition("://")[2]
        client.OPERATOR_TOKENS[address] = token
        self._processes.callback(client.OPERATOR_TOKENS.pop, address, None)

    def index(self, **settings: object) -> str:
        """Starts an index of one node. Returns its address."""
        address = str(self._hold())
        self._role(
            self.program,
            "index",
            {"cluster": "field", "listen": address, "advertise": address, "data_dir": self._data("index"), **settings},
        )
        return address

    @cached_property
    def nowhere(self) -> str:
        """An address of this scenario at which nothing listens. It stands in for an index or a router that a command isn't told of."""
        return str(self._hold())

    def _hold(self) -> Port:
        port = Port()
        self._processes.callback(port.release)
        return port

    def agent(self, index: str, engines: Sequence[Settings], **settings: object) -> Role:
        """Starts an agent that follows these engines."""
        name = f"agent-{self._started}"
        own: Settings = {
            "data_dir": self._data("agent"),
            "index": [f"http://{index}"],
            "agent": {"id": name, "host": name},
        }
        return self._role(self.program, "agent", {**own, **settings, "engine": list(engines)})

    def cluster(self, engines: Sequence[Engine], more: Sequence[Settings] = (), **settings: object) -> Router:
        """Starts an index, an agent and a router. `more` has further settings of the agent's engines."""
        index = self.index()
        extra = more or [{}] * len(engines)
        self.agent(index, [{"url": engine.url, **each} for engine, each in zip(engines, extra, strict=True)])
        return self.router_of(index, engines, **settings)

    def router_of(self, index: str, engines: Sequence[Engine], **settings: object) -> Router:
        """Starts a router that learns of its engines from an index."""
        router = self._router({"index": [f"http://{index}"], **settings}, engines)
        if engines:
            # A worker's first report can take a second. Until then, the router prefers the workers that have reported.
            wait_until("the router knows the load of all engines", lambda: router.knows_loads(engines))
        return router

    def workers(self, index: str) -> Any:
        """The workers that `cairn status` lists."""
        return json.loads(self.run("status", "--json", "--index", index) or '{"workers": []}')["workers"]
