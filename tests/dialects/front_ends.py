"""The engine releases of releases.txt, and the process that runs their API servers."""

import contextlib
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import testkit
from processes import START_SECONDS, VLLM_DIR, Process, call, wait_until

HERE = Path(__file__).parent
RELEASES = [row.split()[0].replace("==", "-") for row in (HERE / "releases.txt").read_text().splitlines() if not row.startswith("#")]
RELEASES_DIR = Path(os.environ.get("CAIRN_DIALECTS_DIR") or testkit.CACHE / "dialects")
SGLANG_DIR = Path(os.environ.get("CAIRN_SGLANG_DIR") or testkit.CACHE / "sglang")
PYTHON = SGLANG_DIR / "venv/bin/python"


def environment_of(release: str) -> dict[str, str]:
    """The variables with which `PYTHON` imports a release. Skips the test if that isn't installed."""
    if not (RELEASES_DIR / release / "ready").exists():
        pytest.skip(f"no {release} in {RELEASES_DIR}: run tests/dialects/setup.sh")
    folders = [RELEASES_DIR / release, testkit.ROOT / "tests/real", testkit.ROOT / "crates/bench/src/live/paced"]
    return {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"} | {
        "PYTHONPATH": os.pathsep.join(map(str, folders)),
        "PYTHONPYCACHEPREFIX": str(RELEASES_DIR / "bytecode"),
        "LD_LIBRARY_PATH": str(VLLM_DIR / "stubs"),
        "OMP_NUM_THREADS": "1",
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_CACHE_ROOT": str(RELEASES_DIR / release / "cache"),
    }


@contextlib.contextmanager
def running(release: str, front_end: str, servers: Sequence[Any], directory: Path) -> Iterator[None]:
    """`front_end` is an argument of api_servers.py. A server has `url`, `arrivals`, `variables`, `arguments()` and `write_model()`."""
    environment = environment_of(release) | {"VLLM_TARGET_DEVICE": "cpu"}
    for server in servers:
        server.write_model()
        server.arrivals.touch()
    described = json.dumps([[str(server.arrivals), server.arguments(), server.variables] for server in servers])
    process = Process(front_end, [PYTHON, HERE / "api_servers.py", front_end, described], directory, environment)
    try:
        for server in servers:
            wait_until(release, lambda url=server.url: not process.alive() or call(url + "/v1/models", timeout=5)[0] == 200, START_SECONDS)
            assert process.alive(), process.tail(40)
        yield
    finally:
        process.kill()
