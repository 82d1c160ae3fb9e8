"""Fixtures of the tests with a real Envoy."""

import pytest
from pickers import Site
from testkit import cairn_binary, tool


def new_site(folder):
    tool("envoy")
    with Site(cairn_binary(), cairn_binary(), folder) as site:
        yield site


@pytest.fixture
def site(tmp_path):
    yield from new_site(tmp_path)


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    yield from new_site(tmp_path_factory.mktemp("site"))
