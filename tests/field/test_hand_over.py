"""An engine leaves while conversations run on it."""

import itertools
import json
import signal
import subprocess
import time

from client import connect, get, post
from conversations import Conversations

CACHE = {"gpu_blocks": 8_000}


def engine_with_agent(bed, index):
    engine = bed.engine(cache=CACHE)
    bed.agent(index, [{"url": engine.url}])
    return engine


def drain(bed, index, router, engine, *options):
    command = [bed.program, "drain", engine.url, "--index", index, "--router", router, *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def copies(routers):
    lines = [line for router in routers for line in get(f"{router.url}/metrics").body.decode().splitlines()]
    return sum(float(line.split()[-1]) for line in lines if line.startswith('cairn_router_hand_over_copies_total{reason="done"'))


def test_conversations_move_to_an_empty_engine_without_a_miss(today):
    index = today.index()
    old = engine_with_agent(today, index)
    routers = [today.router_of(index, [old]) for _ in range(2)]
    in_turn = itertools.cycle(routers)

    def send(body):
        connection = connect(next(in_turn).url)
        connection.request("POST", "/v1/completions", json.dumps(body), {"connection": "close"})
        return connection.getresponse()

    with Conversations(send, "m", users=4, tokens=2_000, turns=10_000, pause_s=0.4) as load:
        today.eventually("all have begun", 0, lambda: sum(not turn.is_later for turn in load.done) == 4)
        new = engine_with_agent(today, index)
        for router in routers:
            router.wait_for([new])
        start = time.monotonic()
        done = drain(today, index, routers[0].url, old, "--wait")
        assert done.returncode == 0 and "may stop" in done.stdout, done
        old.role.signal(signal.SIGKILL)
        before = len(load.done)
        today.eventually("more turns", 0, lambda: len(load.done) > before + 12)
    assert load.since(start)[1:] == (0, [])
    assert 1 <= copies(routers) <= 12


def test_wait_fails_at_its_deadline_and_needs_a_router(today):
    index = today.index()
    engine = today.engine(timing={"speed": 0.001})
    today.agent(index, [{"url": engine.url}])
    router = today.router_of(index, [engine])
    refused = drain(today, index, engine.url, engine, "--wait")
    assert refused.returncode != 0 and "--router" in refused.stderr
    assert not today.workers(index)[0]["draining"]
    running = connect(router.url)
    running.request("POST", "/v1/completions", json.dumps({"model": "m", "prompt": [7] * 2_000}))
    today.eventually("it runs", 0, lambda: post(f"{router.url}/cairn/drain?seconds=0", b"").json()["requests"] == 1)
    late = drain(today, index, router.url, engine, "--wait", "--timeout", "3s")
    assert late.returncode != 0 and "requests to finish: 1" in late.stderr, late
    running.close()
    assert drain(today, index, router.url, engine, "--wait", "--timeout", "60s").returncode == 0


def test_only_the_engine_itself_needs_no_token(today):
    engine, token = today.engine(), today.folder / "token"
    token.write_text("token-of-the-operators")
    router = today.router([engine], wait=False, security={"operator_token_file": str(token)})
    today.eventually("the router is ready", 0, lambda: get(f"{router.url}/readyz").status == 200)
    operator = {"authorization": f"Bearer {token.read_text()}"}
    for query, headers, status in [
        ("seconds=-3", {}, 200),
        ("seconds=9", {"x-forwarded-for": "10.0.0.1"}, 401),
        (f"seconds=9&engine={engine.url}", {}, 401),
        (f"seconds=9&engine={engine.url}", operator, 200),
        ("seconds=9&engine=http://other", operator, 404),
        ("seconds=soon", operator, 400),
    ]:
        assert post(f"{router.url}/cairn/drain?{query}", b"", headers).status == status, query
