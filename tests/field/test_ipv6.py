"""On a fixed port, engines publish KV events only over IPv4."""

import json
import socket

import pytest
from predictions import tokens
from testbed import Testbed
from testkit import Port, wait_until


@pytest.mark.parametrize(("event_format", "remedy"), [({}, "tcp://*:0"), ({"event_format": "sglang-0.5.23"}, "from IPv6 to IPv4")])
def test_doctor_names_ipv6_and_the_engines_remedy(today: Testbed, event_format: dict[str, str], remedy: str) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    port, index, seeds = Port(), today.index(), iter(range(100_000))
    engine = today.engine(listen="[::1]:0", events={"endpoint": f"tcp://{port}", **event_format})
    today.agent(index, [{"url": engine.url, "events": {"endpoint": f"tcp://*:{port.number}"}}])

    def finding() -> object:
        for _ in range(8):
            engine.complete({"model": "m", "prompt": tokens(next(seeds), 600), "max_tokens": 1})
        findings = json.loads(today.run("doctor", "--json", "--index", index, "--router", f"http://{today.nowhere}"))["findings"]
        return [each["change"] for each in findings if each["check"] == "events_ipv6"]

    assert remedy in str(wait_until("the finding", finding, pause=0.5))
