"""A reader of the log that stalls stops no role, and one that reads gets the last lines."""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import client
from mock_engine import MockEngine
from roles import Settings, toml
from testkit import HANG_SECONDS, Port, cairn_binary, wait_until

# The access log of these requests is larger than a pipe.
REQUESTS = 400


@contextmanager
def router(folder: Path, settings: Settings) -> Iterator[subprocess.Popen[bytes]]:
    """A router whose log goes to a pipe that nobody reads yet."""
    config = folder / "router.toml"
    config.write_text(toml({"access_log": True, "download_tokenizers": False, **settings}))
    command = [str(cairn_binary()), "router", "--json", "--config", str(config)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def stalled_router(folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A router that has served more requests than its pipe has room for."""
    engine = MockEngine("m")
    with router(folder, {"listen": "127.0.0.1:0", "engine": [{"url": engine.url}]}) as process:
        assert process.stdout is not None
        url = json.loads(process.stdout.readline())["http"]
        wait_until("the router is ready", lambda: client.get(url + "/readyz").status == 200)
        for _ in range(REQUESTS):
            assert client.post(url + "/v1/completions", {"model": "m", "prompt": "a"}).status == 200
        assert client.get(url + "/livez").status == 200
        assert b"cairn_log_lines_dropped_total 0\n" in client.get(url + "/metrics").body
        yield process


def test_reader_that_resumes_at_the_exit_gets_all_lines(tmp_path: Path) -> None:
    with stalled_router(tmp_path) as process:
        process.terminate()
        log = process.communicate(timeout=HANG_SECONDS)[1].decode()
    assert len(re.findall("cairn_router::access", log)) == REQUESTS
    assert "shutting down" in log


def test_reader_that_never_resumes_does_not_prevent_the_exit(tmp_path: Path) -> None:
    with stalled_router(tmp_path) as process:
        process.terminate()
        assert process.wait(HANG_SECONDS) == 0


def test_fatal_error_is_the_last_line(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    settings = {"listen": "127.0.0.1:0", "engine": [{"url": f"http://{Port()}"}], "data_dir": str(tmp_path / "file")}
    with router(tmp_path, settings) as process:
        log = process.communicate(timeout=HANG_SECONDS)[1].decode()
    assert process.returncode == 1
    assert re.search(r"^error: .*data_dir.*\n(  caused by: .*\n)*\Z", log, re.MULTILINE), log
