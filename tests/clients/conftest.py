"""The cluster that unmodified clients use."""

import pytest
from testkit import Role


@pytest.fixture(scope="module")
def url(start):
    return start(Role("up", "--port", "0", "--sim-speed", "20")).ready["routers"][0]
