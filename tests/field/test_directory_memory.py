"""What a directory in tmpfs does to the memory limit of an engine. A cgroup is the Pod, as under a kubelet."""

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from test_directories import LAYOUT, Fleet, count
from testkit import wait_until

MIB = 2**20
FILE_BYTES, FILES = MIB // 2, 400
SIZE = FILES * FILE_BYTES
# What the process itself needs.
OWN = 32 * MIB
# The most that a directory may be above its size.
BATCH = FILES // 20
ENGINE = f"""
import os, sys
for line in sys.stdin:
    path = line.strip()
    if os.path.exists(path):
        open(path, "rb").read()
    else:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path + "_1.tmp", "wb") as file:
            file.write(bytes({FILE_BYTES}))
        os.replace(path + "_1.tmp", path)
    print(flush=True)
"""


class Pod:
    """A process with a memory limit and no swap, which loads each file that exists and writes the others."""

    def __init__(self, group: Path, limit: int, tier: Path) -> None:
        self.group, self.tier = group, tier
        (group / "memory.limit_in_bytes").write_text(str(limit))
        (group / "memory.swappiness").write_text("0")
        self.process = subprocess.Popen([sys.executable, "-c", ENGINE], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        (group / "cgroup.procs").write_text(str(self.process.pid))

    def use(self, numbers: range) -> bool:
        """Whether the process is still alive."""
        for number in numbers:
            self.process.stdin.write(f"{self.tier}/v1/{LAYOUT}/000/00_g0/{number:064x}.bin\n".encode())
            if not self.process.stdout.readline():
                return False
        return True

    def charged_files(self) -> int:
        figures = dict(line.split() for line in (self.group / "memory.stat").read_text().splitlines())
        return round(int(figures["shmem"]) / FILE_BYTES)

    def kill(self) -> None:
        with self.process:
            self.process.kill()


@pytest.fixture
def pod(in_memory: Path) -> Iterator[Callable[[int], Pod]]:
    """Starts Pods below the test's own cgroup."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    own = next((path for _, controller, path in lines if controller == "memory"), "/none")
    groups = (Path(f"/sys/fs/cgroup/memory{own}/{in_memory.name}-{number}") for number in range(9))

    def start(limit: int) -> Pod:
        group = next(groups)
        try:
            group.mkdir()
        except OSError as error:
            pytest.skip(f"needs write access to the memory controller of cgroup v1: {error}")
        stack.callback(group.rmdir)
        started = Pod(group, limit, in_memory)
        stack.callback(started.kill)
        return started

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize(("added", "survives"), [(0, False), (0.5, False), (1.05, True)])
def test_writer_needs_the_whole_size_in_its_limit(pod, today, added, survives):
    writer = pod(OWN + int(added * SIZE))
    Fleet(today, writer.tier).agent("a", {}, size_gib=SIZE / 2**30)
    for first in range(0, 2 * FILES, BATCH):
        if not writer.use(range(first, first + BATCH)):
            break
        wait_until("the directory has its size", lambda: count(writer.tier) <= FILES, pause=0.02)
    writer.process.stdin.close()
    assert writer.process.wait() == (0 if survives else -signal.SIGKILL)


def test_files_stay_charged_to_a_dead_writer_until_they_are_deleted(pod, today):
    writer, reader = pod(OWN + SIZE), pod(OWN)
    assert writer.use(range(FILES))
    writer.kill()
    assert reader.use(range(FILES))
    wait_until("only the writer is charged", lambda: writer.charged_files() > 0.9 * FILES and reader.charged_files() == 0)
    Fleet(today, writer.tier).agent("a", {}, size_gib=SIZE / 4 / 2**30)
    wait_until("the agent has freed the memory", lambda: writer.charged_files() < 0.3 * FILES)
