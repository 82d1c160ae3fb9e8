"""Starts the reference fleet with its clients and some faults, and keeps it running until Ctrl-C, for at most an hour."""

import argparse
import random
import signal
import sys
import tempfile
import time
from pathlib import Path

import conftest  # noqa: F401  It drops the variables that would change the fleet.
from fleet_faults import ALERT_SPEED, FAULTS
from http2_gateway import ROUTER_HEADER
from reference_fleet import Fleet, running_fleet
from testkit import cairn_binary
from traffic import SECONDS_MAX, running_traffic


def addresses(fleet: Fleet) -> str:
    """What the engineer on call knows. It names no fault."""
    files, first = fleet.files, fleet.url("router-a")
    return f"""\
Prometheus  {fleet.prometheus.url}/alerts    (alerts fire {ALERT_SPEED} times sooner than in production)
Jaeger      {fleet.jaeger.url if fleet.jaeger else "not started: set JAEGER_BIN"}
Envoy       {fleet.gateway.url}    (the header {ROUTER_HEADER} names a router, such as router-a)
routers     {first} {fleet.url("router-b")}
console     {first}/cairn/console    (token: {files}/operator-token, authority: {files}/ca.pem)
logs        {fleet.folder}/*.log

source {files}/operator.env
{cairn_binary()} doctor --engine-api-key-file {files}/engine-key
curl --cacert {files}/ca.pem -H "authorization: Bearer $(cat {files}/operator-token)" {first}/cairn/fleet
curl {fleet.prometheus.url}/api/v1/alerts
"""


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/reference/start.sh", description=__doc__)
    parser.add_argument("faults", nargs="*", metavar="FAULT", help=f"{', '.join(FAULTS)}; or `any` for a further one at random")
    named = parser.parse_args().faults
    if unknown := set(named) - {*FAULTS, "any"}:
        parser.error(f"unknown fault {', '.join(unknown)}; choose from {', '.join(FAULTS)}, any")
    others = [name for name in FAULTS if name not in named]
    faults = {*named, *random.sample(others, min(named.count("any"), len(others)))}
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda *_: sys.exit())
    with tempfile.TemporaryDirectory(prefix="cairn-reference-") as folder, running_fleet(Path(folder), ALERT_SPEED) as fleet:
        with running_traffic(fleet) as traffic:
            print("The fleet runs, and warms up for half a minute.", file=sys.stderr)
            traffic.warm_up()
            for name in filter(faults.__contains__, FAULTS):
                FAULTS[name](fleet, traffic)
            (fleet.folder / "faults.txt").write_text("".join(f"{name}\n" for name in FAULTS if name in faults))
            print(addresses(fleet), flush=True)
            time.sleep(traffic.began + SECONDS_MAX - time.time())


if __name__ == "__main__":
    main()
