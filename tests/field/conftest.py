"""Scenarios of real fleets."""

import os
import tempfile
from pathlib import Path

import pytest
from fixtures.releases import RELEASES
from testbed import Testbed
from testkit import cairn_binary


@pytest.fixture
def today(tmp_path):
    """Starts roles of today's program."""
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as testbed:
        yield testbed


@pytest.fixture
def bed(today):
    return today


@pytest.fixture
def released(tmp_path):
    """Starts roles of the last release, for a mixed cluster."""
    if not os.environ.get("CAIRN_RELEASES"):
        pytest.skip(f"set CAIRN_RELEASES to a directory with the program cairn-{RELEASES[-1]}")
    (tmp_path / "released").mkdir()
    with Testbed(Path(os.environ["CAIRN_RELEASES"], f"cairn-{RELEASES[-1]}"), cairn_binary(), tmp_path / "released") as testbed:
        yield testbed


@pytest.fixture
def in_memory():
    """A directory in tmpfs."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)
