"""Starts paced engines: real vLLM or SGLang, whose forward pass is a sleep. It imports the engine once, and forks each server.

usage: launcher.py vllm|sglang MODEL_DIRECTORY

It runs in the engine's environment. The directory has the files of Cairn's embedded tokenizer. Each line of input has the `Settings` of
an engine as JSON. Each line of output has its `url`, and its `pid`, which is also the id of its process group. The launcher exits at the
end of its input, and kills its engines. It reaps them only then, so no id is used again while it runs.
"""

import contextlib
import ctypes
import gc
import importlib
import json
import os
import shutil
import signal
import socket
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from pacing import EXPERTS_CONFIG, MODEL_CONFIG, Ports, Settings, TimingFile

LOOPBACK = "127.0.0.1"
PORT_ATTEMPTS = 1000
PR_SET_PDEATHSIG = 1  # linux/prctl.h
ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1", "DO_NOT_TRACK": "1", "GLOO_SOCKET_IFNAME": "lo",
    # Thread pools don't survive a fork.
    "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false",
}  # fmt: skip


def die_with_parent() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def bind_only_to_loopback() -> None:
    """Engines listen on an event socket only if its address is a wildcard. This keeps such sockets on loopback."""
    zmq = importlib.import_module("zmq")
    bind = zmq.Socket.bind

    def bind_to_loopback(self: Any, address: str) -> Any:
        return bind(self, address.replace("tcp://*:", f"tcp://{LOOPBACK}:"))

    zmq.Socket.bind = bind_to_loopback


def reserve_ports(count: int, holders: list[socket.socket]) -> int:
    """Returns the first of so many consecutive ports, and adds a socket for each that is bound and never listens.

    The kernel gives their ports to no one else, but a server with SO_REUSEADDR can listen there.
    """
    for _ in range(PORT_ATTEMPTS):
        with contextlib.suppress(OSError, OverflowError), contextlib.ExitStack() as opened:
            row, first = [opened.enter_context(socket.socket()) for _ in range(count)], 0
            for at, holder in enumerate(row):
                holder.bind((LOOPBACK, first + at))
                # Only now, because two engines could otherwise reserve the same port.
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                first = first or holder.getsockname()[1]
            holders += row
            opened.pop_all()
            return first
    sys.exit(f"found no {count} consecutive free ports; close some connections of this machine")


def run_engine(engine: ModuleType, model: Path, settings: Settings, ports: Ports) -> None:
    with open(os.devnull) as nothing, open(settings.log_file, "a") as log:
        for file, number in ((nothing, 0), (log, 1), (log, 2)):
            os.dup2(file.fileno(), number)
    gc.enable()
    os.environ.update(settings.environment)
    engine.serve(model, settings, ports)


def main() -> None:
    if len(sys.argv) != 3 or sys.argv[1] not in ("vllm", "sglang"):
        sys.exit(__doc__)
    model = Path(sys.argv[2])
    with_experts = Path(shutil.copytree(model, model / "experts"))
    (model / "config.json").write_text(json.dumps(MODEL_CONFIG))
    (with_experts / "config.json").write_text(json.dumps(EXPERTS_CONFIG))
    # Engines log to standard output.
    replies = os.dup(1)
    os.dup2(2, 1)
    os.environ.update(ENVIRONMENT)
    gc.disable()
    bind_only_to_loopback()
    engine = importlib.import_module(f"paced_{sys.argv[1]}")
    gc.freeze()
    os.register_at_fork(after_in_child=die_with_parent)
    pids: list[int] = []
    holders: list[socket.socket] = []
    for line in sys.stdin:
        settings = Settings(**json.loads(line))
        ranks = TimingFile(settings.timing_file).current().ranks
        ports = Ports(*(reserve_ports(max(ranks, settings.local_ranks), holders) for _ in Ports._fields))
        if not (pid := os.fork()):
            os.setpgid(0, 0)
            os.close(replies)
            return run_engine(engine, with_experts if ranks > 1 or settings.has_experts else model, settings, ports)
        # In both processes, so that the group exists before either goes on.
        os.setpgid(pid, pid)
        pids.append(pid)
        os.write(replies, json.dumps({"pid": pid, "url": f"http://{LOOPBACK}:{ports.http}"}).encode() + b"\n")
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    # Unloading the engine's modules takes seconds.
    os._exit(0)


if __name__ == "__main__":
    main()
