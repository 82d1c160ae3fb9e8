"""The scripts in tests/fixtures provide what the tests name. These tests download and build nothing."""

import gzip
import hashlib
import os
import re
import subprocess
import tarfile

import pytest
from fixtures import releases, traces
from testkit import ROOT

JAEGER = "jaeger-2.13.0-linux-amd64"


def found(pattern, *globs):
    return {name for glob in globs for path in ROOT.glob(glob) for name in re.findall(pattern, path.read_text())}


def setup(folder, *parts):
    env = os.environ | {"XDG_CACHE_HOME": str(folder), "PATH": f"{folder}:{os.environ['PATH']}"}
    return subprocess.run([ROOT / "tests/fixtures/setup.sh", *parts], env=env, capture_output=True, text=True, check=False)


def test_every_trace_of_a_test_has_a_checksum():
    named = found(r'"(\w+\.(?:jsonl|csv|tar))\.gz"', "crates/replay/tests/it/*.rs", "crates/replay/tests/it/*/public.rs")
    named |= {f"{name}.jsonl" for name in found(r'\("(\w+)", \d+\)', "crates/retention/tests/it/traces.rs")}
    assert named == set(traces.CHECKSUMS)


def test_only_the_last_release_is_run():
    named = found(r"cairn-([0-9a-f]{7})\b", "tests/*/*.py", "crates/*/tests/it/**/*.rs")
    assert named == {releases.RELEASES[-1]}


def test_block_ids_depend_on_the_whole_prefix():
    blocks = traces.BlockIds(2)
    assert [blocks.of(text) for text in ("abcde", "abxx", "xxcd", "a")] == [[0, 1], [0, 2], [3, 4], []]


def test_trace_is_saved_only_with_its_checksum(tmp_path, monkeypatch):
    monkeypatch.setitem(traces.CHECKSUMS, "a.csv", hashlib.sha256(b"right").hexdigest())
    with pytest.raises(SystemExit, match="a.csv"):
        traces.save(tmp_path, "a.csv", b"wrong")
    assert not list(tmp_path.iterdir())
    traces.save(tmp_path, "a.csv", b"right")
    assert traces.is_current(tmp_path, "a.csv")
    (tmp_path / "a.csv.gz").write_bytes(gzip.compress(b"wrong"))
    assert not traces.is_current(tmp_path, "a.csv")


@pytest.mark.parametrize("content", [b"right", b"wrong"])
def test_jaeger_is_used_only_with_its_checksum(tmp_path, content):
    (tmp_path / "jaeger").write_bytes(content)
    (tmp_path / "jaeger").chmod(0o755)
    with tarfile.open(tmp_path / f"{JAEGER}.tar.gz", "w:gz") as archive:
        archive.add(tmp_path / "jaeger", f"{JAEGER}/jaeger")
    (tmp_path / f"{JAEGER}.sha256sum.txt").write_text(f"{hashlib.sha256(b'right').hexdigest()} *{JAEGER}/jaeger\n")
    (tmp_path / "curl").write_text(f'#!/bin/sh\nmv "{tmp_path}/{JAEGER}".* .\n')
    (tmp_path / "curl").chmod(0o755)
    printed = f"JAEGER_BIN={tmp_path}/cairn-fixtures/{JAEGER}.checked\n" if content == b"right" else ""
    # The second run has nothing to download.
    assert [setup(tmp_path, "jaeger").stdout for _ in range(2)] == [printed] * 2


def test_unknown_part_is_rejected(tmp_path):
    done = setup(tmp_path, "trace")
    assert (done.returncode, done.stdout) == (2, "")
    assert "`trace`" in done.stderr
