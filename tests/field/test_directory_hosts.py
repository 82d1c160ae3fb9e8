"""A directory on the hosts that users have: without some system calls, with many files, on a full disk, and on a network file system."""

import ctypes
import hashlib
import os
import signal
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from roles import Role
from test_directories import FILE_BYTES, LAYOUT, Fleet, body, cached, count, credit, write
from testbed import Testbed
from testkit import wait_until

HERE = Path(__file__).parent
LIBC = ctypes.CDLL(None, use_errno=True)
DETACH = 2


class Mounts:
    """Mounts that end with the test. The test is skipped where it may not mount."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack

    def mount(self, path: Path, kind: str, options: str) -> None:
        path.mkdir(exist_ok=True)
        if LIBC.mount(b"test", bytes(path), kind.encode(), 0, options.encode()):
            pytest.skip(f"can't mount {kind}: {os.strerror(ctypes.get_errno())}")
        self.stack.callback(LIBC.umount2, bytes(path), DETACH)

    def remote(self, source: Path, path: Path) -> subprocess.Popen[bytes]:
        """Returns the server."""
        if not os.access("/dev/fuse", os.W_OK):
            pytest.skip("needs /dev/fuse")
        source.mkdir(exist_ok=True)
        with open("/dev/fuse", "r+b", buffering=0) as device:
            self.mount(path, "fuse", f"fd={device.fileno()},rootmode=40000,user_id=0,group_id=0")
            server = subprocess.Popen([sys.executable, HERE / "remote_mount.py", str(device.fileno()), source], pass_fds=[device.fileno()])
        self.stack.callback(server.wait)
        self.stack.callback(server.kill)
        return server


@pytest.fixture
def mounts() -> Iterator[Mounts]:
    with ExitStack() as stack:
        yield Mounts(stack)


def restricted(bed: Testbed, restrictions: list[str], start: Callable[[], Role]) -> Role:
    """Starts a role under the restrictions of `restricted.py`."""
    program, wrapper = bed.program, bed.folder / f"restricted-{time.monotonic_ns()}"
    wrapper.write_text(f'#!/bin/sh\nexec {sys.executable} {HERE}/restricted.py {" ".join(restrictions)} -- {program} "$@"\n')
    wrapper.chmod(0o755)
    bed.program = wrapper
    try:
        return start()
    finally:
        bed.program = program


@pytest.mark.parametrize("restriction", ["no-openat2", "no-inotify"])
def test_missing_system_call_costs_no_function(today: Testbed, tmp_path: Path, restriction: str) -> None:
    fleet = Fleet(today, tmp_path / "tier", files=20)
    engine, other = fleet.engine(), fleet.engine()
    restricted(today, [restriction], lambda: fleet.agent("a", {engine: "v1"}))
    router = today.router_of(fleet.index, [engine])
    for seed in range(10):
        other.complete(body(seed))
    wait_until("the directory has its size", lambda: count(fleet.tier) <= 20)
    other.complete(body(10))
    wait_until("a new prompt has credit", lambda: credit(router, body(10), engine))
    if restriction == "no-inotify":
        fleet.wait_for_trouble("warning", "inotify")
    assert not fleet.errors()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_unannounced_files_are_found_without_a_watch(today: Testbed, tmp_path: Path) -> None:
    def fill(digit: str) -> None:
        for leaf in range(256):
            path = fleet.tier / f"v1/{LAYOUT}/000/{leaf:02x}_g0/000{leaf:02x}{digit * 59}.bin"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(b"x")

    fleet = Fleet(today, tmp_path / "tier")
    fill("0")
    (tmp_path / "watches").write_text("64")
    agent = restricted(today, [f"bind:{tmp_path}/watches:/proc/sys/fs/inotify/max_user_watches"], lambda: fleet.agent("a", {}))
    wait_until("the agent knows the first files", lambda: fleet.state(agent).get("files") == 256)
    fill("1")
    # The next scan comes after 30 seconds.
    wait_until("the agent knows the new files", lambda: fleet.state(agent)["files"] == 512, seconds=25)


@pytest.mark.soak
@pytest.mark.part("alone")
def test_million_files_get_credit_within_the_charts_memory(today: Testbed, tmp_path: Path, mounts: Mounts) -> None:
    """No router announces the prompts. The chart requests 2 KiB a file, and the kernel takes 1 KiB for a watch."""
    files = 1_000_000
    mounts.mount(tmp_path / "tier", "tmpfs", "size=1g,nr_inodes=4m")
    fleet = Fleet(today, tmp_path / "tier", files=2 * files)
    writer, reader = fleet.engine(), fleet.engine()
    [settings] = fleet.tier.glob("v1/*")
    for number in range(files):
        digest = hashlib.sha256(b"%d" % number).hexdigest()
        leaf = f"{settings}_r0/{digest[:3]}/{digest[3:5]}_g0"
        os.makedirs(leaf, exist_ok=True)
        os.mknod(f"{leaf}/{digest}.bin")
    agent = fleet.agent("a", {reader: "v1"})
    router = today.router_of(fleet.index, [reader])
    # The agent also reports that empty files would use up the inodes before the size, and that report has no chunks.
    wait_until("the router has all files", lambda: sum(store["chunks"] for store in router.status()["stores"]) == files, 600, pause=1)
    start_s, waits = agent.cpu_seconds(), []
    for seed in range(3):
        writer.complete(body(seed, files=32))
        written = time.monotonic()
        wait_until("the prompt has credit", lambda seed=seed: credit(router, body(seed, files=32), reader) == 32 * 256)
        waits.append(round(time.monotonic() - written, 1))
    peak, further_s = agent.peak_bytes(), agent.cpu_seconds() - start_s
    print(f"\nstart: {start_s:.0f} CPU seconds; credit after {waits} s, for {further_s:.1f} CPU seconds; at most {peak >> 20} MiB")
    assert peak + (1 << 17) * 1_024 <= 2_048 * files and max(waits) <= 5


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_directory_is_given_to_the_engines_user(today: Testbed, tmp_path: Path) -> None:
    fleet = Fleet(today, tmp_path / "tier")
    fleet.agent("a", {}, user=2000)
    wait_until("the user has the directory", lambda: fleet.tier.exists() and fleet.tier.stat().st_uid == 2000)


def test_full_file_system_lowers_the_limit(today: Testbed, tmp_path: Path, mounts: Mounts) -> None:
    mounts.mount(tmp_path / "disk", "tmpfs", f"size={400 * FILE_BYTES}")
    (tmp_path / "disk/weights").write_bytes(bytes(200 * FILE_BYTES))
    fleet = Fleet(today, tmp_path / "disk/tier", files=300)
    agent = fleet.agent("a", {fleet.engine(): "v1"})
    wait_until("the agent sweeps", lambda: fleet.state(agent).get("sweeps"))
    for number in range(300):
        wait_until("a file fits", lambda: os.statvfs(fleet.tier).f_bavail > 2, pause=0.01)
        write(fleet.tier / "v1", number)
    fleet.wait_for_trouble("warning", "space for only 60 %")
    assert count(fleet.tier) > 170


def test_hung_mount_costs_only_the_tier(today: Testbed, tmp_path: Path, mounts: Mounts) -> None:
    server = mounts.remote(tmp_path / "server", tmp_path / "tier")
    fleet = Fleet(today, tmp_path / "tier")
    engine = today.engine()
    server.send_signal(signal.SIGSTOP)
    agent = fleet.agent("a", {engine: "v1"})
    router = today.router_of(fleet.index, [engine])
    router.complete(body(1))
    wait_until("the GPU's blocks count", lambda: router.explain(body(1))["candidates"][0]["gpu_tokens"] == 1_024)
    fleet.wait_for_trouble("error", "doesn't respond")
    server.send_signal(signal.SIGCONT)
    wait_until("the agent recovers", lambda: fleet.state(agent)["sweeps"] and not fleet.troubles(), pause=0.5)


def test_lease_chooses_the_sweeper_that_asks_for_files(today: Testbed, tmp_path: Path, mounts: Mounts) -> None:
    source, path = tmp_path / "server", tmp_path / "tier"
    path.mkdir()
    fleet = Fleet(today, path, files=40)
    engine, empty = (today.engine(cache={"directory": str(source / "m/v1")}) for _ in range(2))

    def on_own_host(host: str, engines: dict[Any, str]) -> Role:
        mounts.remote(source, tmp_path / f"mount-{host}")
        return restricted(today, [f"bind:{tmp_path}/mount-{host}:{path}"], lambda: fleet.agent(host, engines))

    (tmp_path / "unlisted").touch()
    first = on_own_host("a", {engine: "v1"})
    router = today.router_of(fleet.index, [engine])
    wait_until("the first agent sweeps", lambda: fleet.state(first)["sweeps"] and router.status()["stores"])
    second = on_own_host("b", {})

    def has_hot_prompt() -> bool:
        # The index passes announcements on only after the store's first renewal of its lease.
        router.complete(body(0))
        return fleet.state(first)["files"] == 4

    wait_until("the agent has found the first prompt", has_hot_prompt, pause=0.2)
    for seed in range(1, 20):
        router.complete(body(0))
        router.complete(body(seed))
        time.sleep(0.1)
    wait_until("the directory has its size", lambda: count(source) <= 40)
    assert not fleet.state(second)["sweeps"] and cached(empty.complete(body(0))) == 1_024

    (tmp_path / "unlisted").unlink()
    first.kill()
    wait_until("the second agent sweeps", lambda: fleet.state(second)["files"] == count(source))
    for number in range(20):
        write(source / "m/v1", number)
    fleet.wait_for_trouble("warning", "above its size")


def test_agent_asks_for_the_pages_of_sglang(today: Testbed, tmp_path: Path, mounts: Mounts) -> None:
    def store(seed: int) -> None:
        digest, prompt = b"", body(seed)["prompt"]
        for end in range(64, len(prompt) + 1, 64):
            digest = hashlib.sha256(digest + struct.pack("<64I", *prompt[end - 64 : end])).digest()
            for rank in range(2):
                (pages / f"{digest.hex()}_m-dtype_bfloat16_{rank}_2.bin").write_bytes(bytes(FILE_BYTES))

    pages = tmp_path / f"server/m/v1/namespace-{'0' * 24}"
    pages.mkdir(parents=True)
    store(1)
    mounts.remote(tmp_path / "server", tmp_path / "tier")
    fleet = Fleet(today, tmp_path / "tier")
    engine = today.engine(cache={"block_size": 64}, events={"event_format": "sglang-0.5.23"})
    fleet.agent("a", {engine: "v1"})
    router = today.router_of(fleet.index, [engine])
    wait_until("the first prompt has credit", lambda: credit(router, body(1), engine) == 1_024)
    (tmp_path / "unlisted").touch()
    seeds = iter(range(2, 1_000))

    def is_found() -> bool:
        # The index passes announcements on only after the store's first renewal of its lease.
        seed = next(seeds)
        router.complete(body(seed))
        store(seed)
        return router.status()["stores"][0]["chunks"] >= 32

    wait_until("an announced prompt's pages are known", is_found, pause=0.5)
