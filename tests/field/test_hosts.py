"""Engines on several hosts."""

from mock_engine import MockEngine
from testbed import Testbed


def test_engines_with_one_loopback_address_on_two_hosts_are_two_workers(bed: Testbed) -> None:
    engine = MockEngine("m")
    index = bed.index()
    # Two addresses of this machine stand for two hosts.
    for address in ("127.0.0.2", "127.0.0.3"):
        bed.agent(index, [{"url": engine.url, "events": "off"}], agent={"id": address, "host": address, "advertise": address})
    bed.eventually("two workers", 12, lambda: len(bed.workers(index)) == 2, pause=0.5)
