"""Measures `cairn apply`: measure_apply.py PROGRAM. Counting instructions needs valgrind."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from datetime import datetime
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import client
from applied import Cluster
from roles import toml
from testbed import Router, Testbed
from testkit import wait_until

BODY = {"model": "m", "prompt": "hello " * 300, "max_tokens": 1}
ROUNDS = 5
REQUESTS = 300


def key(number: int) -> dict[str, str]:
    return {"authorization": f"Bearer key-of-{number:032}"}


def tenants(bed: Testbed, count: int) -> list[dict[str, str]]:
    for number in range(count):
        (bed.folder / f"{number}.key").write_text(f"key-of-{number:032}")
    return [{"name": f"team-{number}", "api_key_file": f"{number}.key"} for number in range(count)]


def committed(cluster: Cluster) -> float:
    """The time of the leader's log line about the latest change."""
    line = [line for line in cluster.node.text().splitlines() if "an operator has changed the cluster" in line][-1]
    return datetime.fromisoformat(re.findall(r"\d{4}-\d\d-\d\dT[\d:.]+Z", line)[0]).timestamp()


def revocations(bed: Testbed, count: int) -> None:
    """Eight routers each get requests of a tenant that stays, and of the tenant that is revoked next."""
    cluster, sections = Cluster(bed), tenants(bed, count)
    routers = cluster.serving(*(f"router-{number}" for number in range(8)))
    cluster.file.write_text(toml({"tenant": sections}))
    began = time.time()
    assert cluster.run("apply", cluster.file).returncode == 0
    first = time.time() - began
    others: Counter[int] = Counter()
    last_admitted = dict.fromkeys(range(1, ROUNDS + 1), 0.0)
    revoked, done = 1, threading.Event()

    def send(router: Router) -> None:
        while not done.wait(0.02):
            others[router.complete(BODY, key(0)).status] += 1
            number, sent = revoked, time.time()
            if router.complete(BODY, key(number)).status == 200:
                last_admitted[number] = max(last_admitted[number], sent)

    senders = [threading.Thread(target=send, args=(router,)) for router in routers]
    for sender in senders:
        sender.start()
    applies, delays = [], []
    try:
        for revoked in range(1, ROUNDS + 1):
            (bed.folder / f"{revoked}.key").write_text("")
            time.sleep(1)
            began = time.time()
            assert cluster.run("apply", cluster.file).returncode == 0
            applies.append(time.time() - began)
            time.sleep(1)
            delays.append(last_admitted[revoked] - committed(cluster))
    finally:
        done.set()
        for sender in senders:
            sender.join()
    print(
        f"{count} tenants, 8 routers: the first apply takes {first:.2f} s, and later ones up to {max(applies):.2f} s. A revoked key "
        f"works up to {max(delays):.2f} s after the commit. Statuses of other requests: {dict(others)}"
    )


def instructions(bed: Testbed, count: int) -> float:
    """The instructions of a router's I/O thread for each request."""
    cluster = Cluster(bed)
    cluster.apply(tenant=tenants(bed, count))
    settings = {"listen": "127.0.0.1:0", "follow": "cluster", "index": [cluster.index], "data_dir": str(bed.folder / "router")}
    (bed.folder / "router.toml").write_text(toml(settings | {"io_threads": 1, "download_tokenizers": False}))
    options = ["--tool=callgrind", "--instr-atstart=no", "--separate-threads=yes", f"--callgrind-out-file={bed.folder}/counts"]
    command = ["valgrind", "-q", *options, str(bed.program), "router", "--json", "--config", str(bed.folder / "router.toml")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        try:
            assert process.stdout is not None
            url = json.loads(process.stdout.readline())["http"]
            wait_until("the router serves", lambda: client.post(f"{url}/v1/completions", BODY, key(0)).status == 200)
            for state in ("off", "on"):
                subprocess.run(["callgrind_control", "-i", state, str(process.pid)], capture_output=True, check=True)
                for number in range(REQUESTS):
                    assert client.post(f"{url}/v1/completions", BODY, key(number % 10)).status == 200
            subprocess.run(["callgrind_control", "--dump", str(process.pid)], capture_output=True, check=True)
        finally:
            process.kill()
    dumps = [file.read_text(errors="replace") for file in bed.folder.glob("counts.*")]
    [of_requests] = [dump for dump in dumps if "front::dispatch" in dump]
    return int(re.findall(r"(?m)^totals: (\d+)", of_requests)[0]) / REQUESTS


def main() -> None:
    program, counts = Path(sys.argv[1]).absolute(), {}
    os.environ["HF_HUB_OFFLINE"] = "1"
    for count in (10, 10_000):
        with tempfile.TemporaryDirectory() as folder, Testbed(program, program, Path(folder)) as bed:
            revocations(bed, count)
        with tempfile.TemporaryDirectory() as folder, Testbed(program, program, Path(folder)) as bed:
            counts[count] = instructions(bed, count)
    print(f"instructions of a request: {counts[10]:.0f} with 10 tenants, {counts[10_000]:.0f} with 10,000")


if __name__ == "__main__":
    main()
