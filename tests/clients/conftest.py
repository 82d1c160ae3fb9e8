"""The cluster that unmodified clients use."""

import pytest
from testkit import Role


@pytest.fixture(scope="module")
def cluster(start):
    return start(Role("up", "--port", "0", "--sim-speed", "20")).ready


@pytest.fixture(scope="module")
def url(cluster):
    return cluster["routers"][0]
