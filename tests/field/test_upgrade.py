"""A cluster of the last release is upgraded one process at a time, and rolled back."""

import itertools

from testbed import Testbed
from testkit import Port, wait_until


def body(number: int) -> dict[str, object]:
    return {"model": "m", "prompt": [10 + number] * 65, "max_tokens": 1}


def test_each_role_is_replaced_without_losing_blocks(today: Testbed, released: Testbed) -> None:
    engine, port = today.engine(), Port()
    index = str(port)
    node = {"cluster": "c", "listen": index, "advertise": index, "data_dir": str(today.folder / "index"), "lease_ms": 60_000}
    start = {
        "index": lambda bed: bed._role(bed.program, "index", node),
        "agent": lambda bed: bed.agent(index, [{"url": engine.url}], data_dir=str(today.folder / "agent"), agent={"id": "a", "host": "a"}),
        "router": lambda bed: bed.router_of(index, [engine], data_dir=str(today.folder / "router"), drain_grace_ms=0),
    }
    running = {role: begin(released) for role, begin in start.items()}

    def serves(number: int) -> int:
        """Sends a new prompt, and waits until the router knows all prompts. Returns the worker's incarnation."""
        router = running["router"]
        assert router.complete(body(number)).status == 200
        for sent in range(number + 1):
            wait_until("a cache hit", lambda sent=sent: router.explain(body(sent))["candidates"][0]["gpu_tokens"] == 64)
        [worker] = wait_until("an exact worker", lambda: [worker for worker in today.workers(index) if worker["exact"]])
        return int(worker["incarnation"])

    incarnation = serves(0)
    for number, (bed, role) in enumerate(itertools.product([today, released], start), 1):
        (running[role].role if role == "router" else running[role]).stop()
        running[role] = start[role](bed)
        assert serves(number) == incarnation, f"{role} of {bed.program}"
