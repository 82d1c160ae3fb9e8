"""Scenarios of real fleets. One that is about a fault of a release must pass today. In the soak, that release must fail it."""

import os
import tempfile
from pathlib import Path

import pytest
from testbed import Testbed
from testkit import cairn_binary

RELEASES = os.environ.get("CAIRN_RELEASES")


def today_and(release):
    must_fail = [
        pytest.mark.old_release,
        pytest.mark.skipif(not RELEASES, reason=f"set CAIRN_RELEASES to a directory with the program cairn-{release}"),
        pytest.mark.xfail(raises=AssertionError, strict=True, reason=f"release {release} has this fault"),
    ]
    return [pytest.param(None, id="today"), pytest.param(f"{RELEASES}/cairn-{release}", id=release, marks=must_fail)]


@pytest.fixture(params=today_and("4ebd320"))
def bed(request, tmp_path):
    with Testbed(Path(request.param or cairn_binary()), cairn_binary(), tmp_path) as testbed:
        yield testbed


@pytest.fixture(params=today_and("01a935d"))
def queue_bed(request, tmp_path):
    """For faults of the queue, which the first release doesn't have."""
    with Testbed(Path(request.param or cairn_binary()), cairn_binary(), tmp_path) as testbed:
        yield testbed


@pytest.fixture
def today(tmp_path):
    """For scenarios that only today's program plays."""
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as testbed:
        yield testbed


@pytest.fixture
def in_memory():
    """A directory in tmpfs."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)
