"""Scenarios of real fleets. Each is about a fault of release 4ebd320, so it must pass today and fail an assertion with that release."""

import os
from pathlib import Path

import pytest
from testbed import Testbed
from testkit import cairn_binary

RELEASES = os.environ.get("CAIRN_RELEASES")
MUST_FAIL = [
    pytest.mark.skipif(not RELEASES, reason="set CAIRN_RELEASES to a directory with the program cairn-4ebd320"),
    pytest.mark.xfail(raises=AssertionError, strict=True, reason="release 4ebd320 has this fault"),
]


@pytest.fixture(params=[pytest.param(None, id="today"), pytest.param(f"{RELEASES}/cairn-4ebd320", id="4ebd320", marks=MUST_FAIL)])
def bed(request, tmp_path):
    with Testbed(Path(request.param or cairn_binary()), cairn_binary(), tmp_path) as testbed:
        yield testbed


@pytest.fixture
def today(tmp_path):
    """For scenarios that only today's program plays."""
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as testbed:
        yield testbed
