"""Imports vLLM once, and forks its API servers. Otherwise every engine spends 25 CPU seconds on imports, half of them in its engine core.

It runs in vLLM's environment. Each line of its input is a request, `[arguments, environment, log file]`, and each line of its output the
id of the new process. It ends with its input, and its engines with it. It reaps them only then, so no id is used again while it runs.
"""

import contextlib
import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Mapping

API_SERVER = "vllm.entrypoints.openai.api_server"
IMPORTS = [API_SERVER, "vllm.v1.engine.core", "vllm.v1.worker.cpu_worker", "vllm.model_executor.models.llama"]
PR_SET_PDEATHSIG = 1  # linux/prctl.h
CLONE_NEWNS, CLONE_NEWNET = 0x0002_0000, 0x4000_0000  # linux/sched.h
# An engine with this variable runs in the network namespace at that path.
NETWORK = "TEST_NETWORK_NAMESPACE"


def die_with_parent() -> None:
    """Runs in a child process: requests SIGTERM when its parent exits for any reason."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


def call_libc(name: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name} failed")


def enter_network(path: str) -> None:
    """Moves the calling thread into a network namespace. Threads and processes that it starts inherit that."""
    with open(path) as namespace:
        call_libc("setns", namespace.fileno(), CLONE_NEWNET)


def run_engine(arguments: list[str], environment: dict[str, str], log: str) -> None:
    os.setpgid(0, 0)
    die_with_parent()
    with open(os.devnull) as nothing, open(log, "a") as output:
        for file, number in ((nothing, 0), (output, 1), (output, 2)):
            os.dup2(file.fileno(), number)
    del os.environ["PYTHONHASHSEED"]
    os.environ.update(environment)
    if NETWORK in environment:
        enter_network(environment[NETWORK])
        # UCX finds network interfaces in /sys.
        call_libc("unshare", CLONE_NEWNS)
        subprocess.run("mount --make-rprivate / && mount -t sysfs sysfs /sys", shell=True, check=True)
    sys.argv[1:] = arguments
    gc.enable()
    runpy.run_module(API_SERVER, run_name="__main__")


def tolerate_odd_objects() -> None:
    """On CPUs, vLLM 0.32 searches the attributes of every object in every module. It fails on a proxy of Numba, which LMCache imports."""

    def attributes(value: object) -> Mapping[str, object]:
        return value.__dict__ if isinstance(value.__dict__, Mapping) else {}

    with contextlib.suppress(ModuleNotFoundError):
        vars(importlib.import_module("vllm.triton_utils.dispatcher"))["vars"] = attributes


def main() -> None:
    # vLLM logs to standard output.
    replies = os.dup(1)
    os.dup2(2, 1)
    gc.disable()
    for module in IMPORTS:
        importlib.import_module(module)
    # Earlier releases than 0.36 lack its imports.
    with contextlib.suppress(ModuleNotFoundError):
        importlib.import_module("host_copy")
    tolerate_odd_objects()
    gc.freeze()
    # vLLM's default. On CPUs it sets the variable of this name to `spawn`, for the sake of thread pools, which these engines don't have.
    vars(importlib.import_module("vllm.envs"))["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"
    pids = []
    for line in sys.stdin:
        if pid := os.fork():
            pids.append(pid)
            os.write(replies, b"%d\n" % pid)
        else:
            os.close(replies)
            return run_engine(*json.loads(line))
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
