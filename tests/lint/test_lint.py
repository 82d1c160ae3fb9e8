"""Lints everything but Rust. Only the files in exempt.txt are left out."""

import re
import subprocess

from testkit import ROOT, run, tool

EXEMPT = {line for line in (ROOT / "tests/lint/exempt.txt").read_text().splitlines() if not line.startswith("#")}


def files(suffixes, interpreter):
    """The files of a language, by their name or their `#!` line. Includes files that aren't committed yet."""
    listed = subprocess.check_output([tool("git"), "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=ROOT, text=True)
    paths = [ROOT / name for name in listed.split("\0") if name not in EXEMPT and (ROOT / name).is_file()]
    return [path for path in paths if path.suffix in suffixes or re.match(rb"#!.*" + interpreter, path.read_bytes())]


def test_exempt_files_exist():
    assert not [name for name in EXEMPT if not (ROOT / name).exists()]


def test_python():
    run("ruff", "check", *files([".py"], b"python"))


def test_python_types():
    run("mypy", *(path for path in files([".py"], b"python") if not path.name.startswith(("test_", "conftest"))))


def test_shell():
    run("shellcheck", *files([".sh", ".bash"], rb"sh\b"))


def test_javascript():
    run("oxlint", "--deny-warnings", *files([".js", ".mjs", ".cjs", ".jsx", ".ts", ".tsx"], b"node"))


def test_workflows():
    run("actionlint")


def test_licences_and_sources_of_crates():
    run("cargo", "fetch", "--locked")
    run("cargo-deny", "--offline", "check", "licenses", "bans", "sources")


def test_all_suites_can_run_together():
    """`cargo xtask soak` does that. pytest refuses two test files with one name."""
    names = [path.name for path in ROOT.glob("tests/*/test_*.py")]
    assert {name for name in names if names.count(name) > 1} == set()
