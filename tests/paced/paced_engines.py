"""Paced engines: real vLLM or SGLang, whose forward pass is a sleep. `cairn bench live --paced` runs the same launcher."""

import atexit
import contextlib
import dataclasses
import functools
import ipaddress
import json
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from client import get
from pacing import Layer, Settings, Timing
from testkit import CACHE, ROOT, cairn_binary, wait_until

KINDS = ("vllm", "sglang")
MODEL = "paced"
TOKENIZER = ROOT / "crates/tokens/assets"
LAUNCHER = ROOT / "crates/bench/src/live/paced/launcher.py"
ROUTERS = Path(os.environ.get("CAIRN_PEERS_DIR") or CACHE / "routers")
# A bound against hangs. The first start also compiles the engine's Python files.
START_SECONDS = 900
# The engines' own defaults on GPUs.
BLOCK_SIZES = {"vllm": 16, "sglang": 1}
MODEL_TOKENS_MAX = 131_072


@dataclasses.dataclass(frozen=True)
class Deployment:
    """A model on its GPUs. `dataclasses.replace` changes single values."""

    # As in a file for `cairn replay --timing`, optionally with a curve.
    timing: dict[str, Any]
    # Of each rank, like the slots and the batch.
    capacity_tokens: int
    slots: int = 256
    max_batched_tokens: int = 8192
    # None: the engine's default.
    block_size: int | None = None
    # Further flags of the engine itself.
    arguments: Sequence[str] = ()
    # The layers of a hybrid model. In vLLM, they share `capacity_tokens / block_size` blocks.
    layers: Sequence[Layer] = ()
    # vLLM 0.35 and later: tokens after a block that its hash covers, as with MTP.
    lookahead_tokens: int = 0
    # None: as many as the cache has.
    max_model_len: int | None = None
    # As in `Settings`.
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)
    local_ranks: int = 0
    has_experts: bool = False


def deployment(source: str | Path, *, curve: bool = False, **settings: Any) -> Deployment:
    """The deployment of a profile's name, or of a timing file's `Path`. `settings` are other fields of `Deployment`.

    With `curve`, a profile gets its measured curve, NAME.curve.json in CAIRN_TIMINGS. A test is skipped if that variable isn't set.
    """
    if isinstance(source, Path):
        if curve:
            raise ValueError("`curve` is for a profile; a file's own curve is always used")
        timing = json.loads(source.read_text())
        capacity = timing.pop("tokens", None)
    elif source in profiles():
        timing, capacity = profiles()[source]["timing"], profiles()[source]["capacity_tokens"]
    else:
        raise ValueError(f"there is no profile `{source}`; use a Path, or one of {', '.join(profiles())}")
    if curve:
        if not (directory := os.environ.get("CAIRN_TIMINGS")):
            pytest.skip("no measured curves: set CAIRN_TIMINGS")
        timing = json.loads(Path(directory, f"{source}.curve.json").read_text())
    Timing(timing)
    if settings.setdefault("capacity_tokens", capacity) is None:
        raise ValueError(f"{source} has no cache size; give capacity_tokens")
    return Deployment(timing, **settings)


@functools.cache
def profiles() -> dict[str, Any]:
    listed = subprocess.check_output([cairn_binary(), "replay", "--list-profiles", "--json"])
    return {profile["name"]: profile for profile in json.loads(listed)["profiles"]}


def installation(kind: str) -> Path:
    """The directory into which setup.sh has installed an engine. Skips the test if it hasn't."""
    if kind not in KINDS:
        raise ValueError(f"there is no paced engine `{kind}`; use one of {', '.join(KINDS)}")
    variable = f"CAIRN_{kind.upper()}_DIR"
    directory = Path(os.environ.get(variable) or CACHE / kind)
    if not (directory / "ready").exists():
        pytest.skip(f"no {kind} in {directory}: run tests/paced/setup.sh, or set {variable}")
    return directory


def other_router(name: str) -> Path:
    """The program of sglang-router or vllm-router. Skips the test if it isn't installed."""
    program = ROUTERS / name / "bin" / name
    if not program.exists():
        pytest.skip(f"no {name} in {ROUTERS}: run tests/paced/setup_routers.sh, or set CAIRN_PEERS_DIR")
    return program


def vllm_release() -> tuple[int, ...]:
    """The first two numbers of the installed version."""
    [package] = installation("vllm").glob("venv/lib/*/site-packages/vllm*.dist-info")
    return tuple(map(int, package.name.split("-")[1].split(".")[:2]))


def need_vllm_release(*least: int) -> None:
    """Skips the test if the installed vLLM is older."""
    if vllm_release() < least:
        pytest.skip(f"needs vLLM {'.'.join(map(str, least))} or later: run tests/real/setup_newest.sh, and add --newest-vllm")


class Launcher:
    """The process that forks all engines of a kind. It exits with this process."""

    def __init__(self, kind: str) -> None:
        directory = installation(kind)
        self.model = Path(tempfile.mkdtemp(prefix="cairn-paced-"))
        atexit.register(shutil.rmtree, self.model)
        shutil.copytree(TOKENIZER, self.model, dirs_exist_ok=True)
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        environment["LD_LIBRARY_PATH"] = str(directory / "stubs")
        # HiCache compiles its hash function with the `ninja` of vLLM's installation.
        environment["PATH"] += f"{os.pathsep}{installation('vllm')}/venv/bin"
        environment["PYTHONPATH"] = str(LAUNCHER.parent)
        script = Path(__file__).with_name("hicache_launcher.py") if kind == "sglang" else LAUNCHER
        command, pipe = [str(directory / "venv/bin/python"), str(script), kind, str(self.model)], subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment, process_group=0)
        atexit.register(self._process.communicate)

    def fork(self, settings: Settings) -> tuple[int, str]:
        """Returns the engine's process id and URL, before it is ready."""
        assert self._process.stdin and self._process.stdout
        print(json.dumps(dataclasses.asdict(settings)), file=self._process.stdin, flush=True)
        if not (line := self._process.stdout.readline()):
            raise RuntimeError("the launcher of paced engines exited; it wrote the cause to standard error")
        reply = json.loads(line)
        return reply["pid"], reply["url"]


@functools.cache
def launcher(kind: str) -> Launcher:
    return Launcher(kind)


class Engine:
    """A paced engine with an empty cache. It serves once `wait` has returned. Its log is NAME.log in `folder`."""

    def __init__(self, kind: str, deployment: Deployment, name: str, folder: Path) -> None:
        self.name, self.log, self._timing_file = name, folder / f"{name}.log", folder / f"{name}.timing.json"
        self.ranks = Timing(deployment.timing).ranks
        if kind != "vllm" and deployment.lookahead_tokens:
            raise ValueError("only a paced vLLM can have `lookahead_tokens`")
        server = launcher(kind)
        self.set_timing(deployment.timing)
        block_size = deployment.block_size or BLOCK_SIZES[kind]
        settings = Settings(
            served_name=MODEL,
            timing_file=str(self._timing_file),
            log_file=str(self.log),
            capacity_tokens=deployment.capacity_tokens,
            block_size=block_size,
            max_model_len=deployment.max_model_len or min(MODEL_TOKENS_MAX, deployment.capacity_tokens // block_size * block_size),
            max_num_seqs=deployment.slots,
            max_batched_tokens=deployment.max_batched_tokens,
            arguments=deployment.arguments,
            layers=deployment.layers,
            lookahead_tokens=deployment.lookahead_tokens,
            environment=deployment.environment,
            local_ranks=deployment.local_ranks,
            has_experts=deployment.has_experts,
        )
        self.pid, self.url = server.fork(settings)

    def wait(self) -> None:
        with open(os.pidfd_open(self.pid)) as exit_event:

            def is_healthy() -> bool:
                if select.select([exit_event], [], [], 0)[0]:
                    raise RuntimeError(f"{self.name} exited:\n{self.log.read_text(errors='replace')[-4000:]}")
                return get(f"{self.url}/health").status == 200

            wait_until(f"{self.name} is healthy", is_healthy, START_SECONDS, pause=0.25, ignore=(OSError,))

    def set_timing(self, timing: dict[str, Any]) -> None:
        """Changes the costs from the next step on. Ranks and drafts stay as they were at the start."""
        Timing(timing)
        draft = self._timing_file.with_suffix(".part")
        draft.write_text(json.dumps(timing))
        draft.replace(self._timing_file)

    def stop(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)


def listening_addresses(group: int) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """The addresses of all TCP sockets on which the processes of a group listen."""
    files: set[str] = set()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            is_member = os.getpgid(int(process.name)) == group
        except ProcessLookupError:
            continue
        # Unlike `readlink`, this accepts a file that was closed meanwhile.
        files |= {Path(os.path.realpath(file)).name for file in process.glob("fd/*")} if is_member else set()
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    found = [bytes.fromhex(row[1].split(":")[0]) for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in files]
    # The kernel prints each four bytes as a number.
    order = -1 if sys.byteorder == "little" else 1
    return [ipaddress.ip_address(b"".join(raw[at : at + 4][::order] for at in range(0, len(raw), 4))) for raw in found]
