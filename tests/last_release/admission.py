"""Gives routers of both programs the same key files and edits, and compares which clients they admit.

There is a client for each line that a file has ever had, and one without a key. Any change of who is admitted is a difference,
unless a key gets in that the manual admits.
"""

import functools
import random
import secrets
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import client
from difference import SAFER, Case, Difference, Programs, facts_of
from key_edits import OPERATORS, Setup, draw_setups
from key_lines import Line, secret_in
from mock_engine import MockEngine, Reply, Request
from roles import NotStarted, Process, toml
from testkit import Port, wait_until

API, OPERATOR_PATHS = "API", "operator paths"
POLL_S = 0.02
# A router logs this in a pass over its files that has found a new token.
TOKENS_READ = "read changed tokens"


@dataclass(frozen=True)
class Client:
    # The file that has the line, and the line. The client without a key has neither.
    file: str
    line: Line | None
    door: str

    def is_listed(self, setup: Setup) -> bool:
        return self.file in setup.files and setup.is_in_use(self.file) and self.line in setup.lines(self.file)

    def is_at_own_door(self) -> bool:
        return self.line is not None and (self.file == OPERATORS) == (self.door == OPERATOR_PATHS)

    def is_entitled(self, setup: Setup) -> bool:
        return self.line is not None and self.line.is_key and self.is_at_own_door() and self.is_listed(setup)

    def has_valid_secret(self, setup: Setup) -> bool:
        """Whether the manual's rule admits this client."""
        return self.line is not None and secret_in(self.line.text) == self.line.value and self.is_at_own_door() and self.is_listed(setup)


# The admitted clients after each edit. `None` if the router didn't start, which ends the list.
History = list[set[Client] | None]


class ForgetfulEngine(MockEngine):
    """Records no requests, so that a long search needs no more memory."""

    def intercept(self, request: Request) -> Reply:
        route = self.routes.get(request.path)
        return route(request) if route else Reply(404)


@functools.cache
def shared_engine() -> ForgetfulEngine:
    """A mock engine runs until the process ends, so all routers use one."""
    return ForgetfulEngine()


class EditedRouter:
    """A router, and its files."""

    def __init__(self, program: Path, folder: Path, stack: ExitStack) -> None:
        folder.mkdir()
        self._program = program
        self._folder = folder
        self._stack = stack
        self._engine = shared_engine()
        self._port = Port()
        self._process: Process | None = None
        stack.callback(self._port.release)

    def follow(self, setup: Setup) -> None:
        """Saves the files, and waits until the router has read them. Raises `NotStarted`."""
        self._save_all(setup)
        if setup.is_start:
            self._start()
        else:
            # The router reads all files in one pass. The second pass that finds a new token has begun after the edit.
            self._await_pass()
            self._await_pass()

    def admits(self, who: Client) -> bool:
        headers = {"authorization": f"Bearer {who.line.value}"} if who.line else {}
        if who.door == API:
            response = client.post(f"http://{self._port}/v1/completions", {"model": "m", "prompt": [1, 2, 3], "max_tokens": 1}, headers)
        else:
            response = client.get(f"http://{self._port}/cairn/fleet", headers)
        # On a busy machine, the engine may seem to be down. The router says so only to an admitted client.
        return not 400 <= response.status < 500

    def _save(self, name: str, text: str) -> None:
        path = self._folder / name
        if not path.exists() or path.read_text() != text:
            draft = self._folder / "draft"
            draft.write_text(text)
            draft.replace(path)

    def _save_all(self, setup: Setup) -> None:
        for file, lines in setup.files.items():
            if lines is None:
                (self._folder / f"{file}.key").unlink(missing_ok=True)
            else:
                self._save(f"{file}.key", "".join(f"{line.text}\n" for line in lines))
        settings: dict[str, object] = {
            "listen": str(self._port),
            "download_tokenizers": False,
            "io_threads": 1,
            "drain_grace_ms": 0,
            "data_dir": str(self._folder / "data"),
            "engine": [{"url": self._engine.url}],
        }
        security = settings["security"] = {"metrics_token_file": str(self._folder / "metrics.key")}
        if OPERATORS in setup.files:
            security["operator_token_file"] = str(self._folder / f"{OPERATORS}.key")
        if setup.has_engine_key:
            self._save("engine.key", "key-of-the-engine")
            settings["engine_api_key_file"] = str(self._folder / "engine.key")
        sections = [toml({"tenant": [{"name": name, "api_key_file": str(self._folder / f"{name}.key")}]}) for name in setup.tenants]
        tenants = "".join(sections) + ("[[pool\n" if setup.is_broken else "")
        if setup.has_tenants_file:
            self._save("tenants.toml", tenants)
            self._save("router.toml", toml(settings | {"tenants_file": str(self._folder / "tenants.toml")}))
        else:
            self._save("router.toml", toml(settings) + tenants)

    def _start(self) -> None:
        if self._process:
            self._process.stop()
        self._renew_metrics_token()
        command = [str(self._program), "router", "--json", "--end-with-stdin", "--config", str(self._folder / "router.toml")]
        self._process = Process("router", command, self._folder)
        self._stack.callback(self._process.stop)
        self._process.first_line()
        wait_until("the router is ready", lambda: client.get(f"http://{self._port}/readyz").status == 200, pause=POLL_S)

    def _renew_metrics_token(self) -> None:
        self._save("metrics.key", secrets.token_hex(16))

    def _await_pass(self) -> None:
        process = self._process
        assert process is not None
        passes = process.text().count(TOKENS_READ)
        self._renew_metrics_token()
        process.signal(signal.SIGHUP)
        wait_until(f"the router logs `{TOKENS_READ}`", lambda: process.text().count(TOKENS_READ) > passes, pause=POLL_S)


def clients_of(setups: list[Setup]) -> list[Client]:
    """In the order of their lines' first appearance. The first client of each file also tries the other door."""
    lines = dict.fromkeys((file, line) for setup in setups for file in setup.files for line in setup.lines(file) if line.value)
    clients: list[Client] = []
    for file, line in [("", None), *lines]:
        is_first = all(each.file != file for each in clients)
        doors = [API, OPERATOR_PATHS] if is_first else [OPERATOR_PATHS if file == OPERATORS else API]
        clients += [Client(file, line, door) for door in doors]
    return clients


def play(program: Path, setups: list[Setup], folder: Path) -> History:
    history: History = []
    with ExitStack() as stack:
        router = EditedRouter(program, folder, stack)
        for step, setup in enumerate(setups):
            try:
                router.follow(setup)
            except NotStarted:
                return [*history, None]
            history.append(set(filter(router.admits, clients_of(setups[: step + 1]))))
    return history


def first_reading(who: Client, setups: list[Setup], step: int) -> int:
    """The step since which the router has run, and the client's line has stayed."""
    while not setups[step].is_start and who.is_listed(setups[step]) and who.is_listed(setups[step - 1]):
        step -= 1
    return step


def has_wavered(who: Client, setups: list[Setup], history: History, step: int) -> bool:
    """Whether a running router has changed its answer to a client whose line has stayed until this step."""
    return len({who in (admitted or ()) for admitted in history[first_reading(who, setups, step) : step + 1]}) > 1


def changes(who: Client, setups: list[Setup], new: History, old: History) -> Iterator[tuple[str, int]]:
    """The kind and the step of each difference for this client."""
    for step, (by_new, by_old) in enumerate(zip(new, old, strict=False)):
        if by_new is None:
            return
        if by_old is None:
            # It is good that the router starts with this token file, unless a line that isn't a token admits operators.
            if OPERATORS in setups[step].files and who.door == OPERATOR_PATHS and who in by_new and not who.is_entitled(setups[step]):
                yield "gets in", step
        elif who in by_old - by_new:
            yield "locked out", step
        elif who in by_new - by_old:
            if not (who.is_entitled(setups[step]) and who.has_valid_secret(setups[step])):
                yield "gets in", step
        elif who in by_new and not who.is_entitled(setups[step]):
            if has_wavered(who, setups, new, step) and not has_wavered(who, setups, old, step):
                yield "an edit lets in", step


def facts_about(who: Client, setups: list[Setup], new: History, old: History, step: int) -> frozenset[str]:
    setup = setups[step]
    has_had_tenants = any(each.tenants or each.has_tenants_file for each in setups[: step + 1])
    needs_secret = setup.has_engine_key or has_had_tenants or (who.door == OPERATOR_PATHS and OPERATORS in setup.files)
    conditions: dict[str, object] = {
        SAFER: needs_secret and not who.has_valid_secret(setup) and who not in (new[step] or ()),
        "listed": who.is_listed(setup),
        "own door": who.is_at_own_door(),
        "removed": who.line and not who.is_listed(setup),
        "a secret by the grammar": who.line and secret_in(who.line.text) == who.line.value,
        "no secret by the grammar": who.is_at_own_door() and who.line and not secret_in(who.line.text),
        "no operators' token": OPERATORS not in setup.files,
        "engine key": setup.has_engine_key,
        "has had tenants": has_had_tenants,
        "the API needs a key": setup.has_engine_key or has_had_tenants,
        "the old router needs no key": Client("", None, API) in (old[step] or ()),
        "no tenant is left": who.door == API and not setup.tenants,
        "syntax error": setup.is_broken,
        "only the new router wavered": has_wavered(who, setups, new, step) and not has_wavered(who, setups, old, step),
    }
    return facts_of(who.door, *(who.line.facts if who.line else ["no key"]), when=conditions)


def facts_about_start(setup: Setup) -> frozenset[str]:
    lacks_token = OPERATORS in setup.files and not any(secret_in(line.text) for line in setup.lines(OPERATORS))
    return facts_of(when={SAFER: lacks_token, "the token file has no secret by the grammar": lacks_token})


def compare(programs: Programs, case: Case) -> list[Difference]:
    setups = draw_setups(random.Random(case.seed), random.Random(f"{case.seed} {case.variant}"), has_engine_key=case.seed % 3 == 0)
    (case.folder / "input.txt").write_text("".join(f"step {step}: {setup}\n" for step, setup in enumerate(setups)))
    new, old = play(programs.new, setups, case.folder / "new"), play(programs.old, setups, case.folder / "old")
    differences = []
    if new[-1] is None and len(old) >= len(new) and old[len(new) - 1] is not None:
        error = (case.folder / "new/router.log").read_text().strip().splitlines()[-1:]
        step = len(new) - 1
        differences.append(Difference("no start", "the router", f"step {step}: {''.join(error)}", facts_about_start(setups[step])))
    for number, who in enumerate(clients_of(setups)):
        name = f"client {number} ({who.file or 'no key'})"
        for kind, step in changes(who, setups, new, old):
            line = f"the line `{who.line.text}`" if who.line else "no key"
            detail = f"{line}, after step {step} ({setups[step].edit})"
            differences.append(Difference(kind, name, detail, facts_about(who, setups, new, old, step)))
    return differences
