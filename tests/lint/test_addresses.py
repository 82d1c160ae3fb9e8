"""Cairn holds no public address and no name in a registry. Whoever registered one could serve any program to our readers."""

import re
import subprocess

import pytest
from testkit import ROOT, tool

# Each pattern finds our name in a kind of address. Names under .svc, .example and .invalid match none.
ADDRESSES = [
    # A domain, also in a mail address or a label.
    r"cairn[\w-]*\.(?:com|org|net|io|dev|ai|app|cloud)(?![\w(.-])",
    # An account or project at a host of code, manuals, packages or images.
    r"\.(?:com|org|io|rs|co|dev)[/:](?:[\w.-]+/){0,2}cairn",
    r"cairn[\w-]*\.(?:github|gitlab|readthedocs)\.io",
    r"(?:uses|image|repository): *[\"']?cairn[\w-]*/",
    # A command that takes a package by its name. One with a path is fine.
    r"\b(?:(?:pip3?|pipx|tool|cargo|apt|apt-get|brew|conda|npm) (?:install|add)|uvx|(?:docker|podman) pull|helm repo add)"
    r"(?: +-[\w-]+)* +[\"']?cairn",
]


def addresses(text):
    return [line for line in text.lower().splitlines() if "cairn" in line and any(re.search(each, line) for each in ADDRESSES)]


def test_no_file_relies_on_an_address_that_we_do_not_hold():
    command = [tool("git"), "grep", "-I", "-i", "--untracked", "cairn", "--", ".", ":!tests/lint/test_addresses.py"]
    lines = [line.partition(":") for line in subprocess.check_output(command, cwd=ROOT, text=True, errors="replace").split("\n")]
    assert [f"{path}: {text[:200]}" for path, _, text in lines if addresses(text)] == []


@pytest.mark.parametrize(
    "text",
    [
        "[README](https://github.com/cairn-kv/cairn#results)",
        "git@github.com:someone/cairn.git",
        "runbook_url: https://cairn-kv.github.io/alerts",
        "security@cairn.dev",
        "ghcr.io/cairn-kv/cairn:1",
        "image: cairnkv/router",
        "https://pypi.org/project/cairn-kv",
        "pip install -U cairn-kv",
        "uvx --from cairn-kv cairn up",
        "cargo install --locked cairn",
    ],
)
def test_address_is_found(text):
    assert addresses(text)


def test_paths_and_private_names_are_no_addresses():
    assert not addresses("cargo install --path crates/cairn\napt install ./cairn.deb\nhttps://cairn-router.serving.svc/v1")
