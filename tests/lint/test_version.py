"""A version names one source, because Kubernetes keeps an image whose tag hasn't changed.

crates/cairn/tests/it/version.rs gives the chart, the packages and the documents the version in Cargo.toml."""

import os
import subprocess
from pathlib import Path

import pytest
from testkit import ROOT, tool, version

# What the program, the packages and the chart are made of.
SOURCE = ".cargo", "Cargo.lock", "Cargo.toml", "crates", "deploy", "proto", "pyproject.toml"


def git(root, *arguments):
    return subprocess.check_output([tool("git"), *arguments], cwd=root, text=True).splitlines()


def changes_since_releases(root, programs):
    """The changed files for each release that has the version of this source. Fails if the clone lacks the commit of such a one."""
    changes = {}
    for program in programs:
        if subprocess.check_output([program, "--version"], text=True).split()[1] == version(root):
            commit = program.name.removeprefix("cairn-")
            added = git(root, "ls-files", "--others", "--exclude-standard", "--", *SOURCE)
            if changed := git(root, "diff", "--name-only", commit, "--", *SOURCE) + added:
                changes[commit] = changed
    return changes


def test_changed_source_has_a_version_that_no_release_has():
    if not os.environ.get("CAIRN_RELEASES"):
        pytest.skip("the version isn't compared with those of releases: set CAIRN_RELEASES")
    programs = sorted(Path(os.environ["CAIRN_RELEASES"]).resolve().glob("cairn-*"))
    assert programs, "CAIRN_RELEASES lacks releases"
    commits = list(changes_since_releases(ROOT, programs))
    assert not commits, f"{version()} was released with another source ({', '.join(commits)}): raise the version in Cargo.toml"


def test_only_changed_source_needs_a_new_version(tmp_path):
    manifest = tmp_path / "Cargo.toml"
    manifest.write_text('workspace.package.version = "1.2.3"\n')
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "add", ".")
    [tree] = git(tmp_path, "write-tree")
    program = tmp_path / f"cairn-{tree}"
    program.write_text("#!/bin/sh\necho cairn 1.2.3\n")
    program.chmod(0o755)
    (tmp_path / "README.md").touch()
    assert changes_since_releases(tmp_path, [program]) == {}
    (tmp_path / "Cargo.lock").touch()
    manifest.write_text(manifest.read_text() + "\n")
    assert changes_since_releases(tmp_path, [program]) == {tree: ["Cargo.toml", "Cargo.lock"]}
    manifest.write_text('workspace.package.version = "1.2.4"\n')
    assert changes_since_releases(tmp_path, [program]) == {}
