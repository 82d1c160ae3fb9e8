"""An engine leaves while conversations run on it."""

import itertools
import json
import signal
import subprocess
import time

import pytest
from client import connect, get, post
from conversations import Conversations
from faulty_engine import MESSAGES, FaultyEngine, body, error
from predictions import tokens
from slow_link import SlowLink
from testkit import ROOT

CACHE = {"gpu_blocks": 8_000}
# A miss takes 2 s, and a later turn 0.4 s. If a miss were free, routers would rightly prefer it to any wait for the old engine.
FREE = "prefill_pair decode_sequence decode_context host_load_base host_load_token transfer_base transfer_token".split()
TIMING = {"custom": {"step_base_s": 0.02, "prefill_token_s": 0.001} | {f"{cost}_s": 0.0 for cost in FREE}}


def engine_with_agent(bed, index):
    engine = bed.engine(cache=CACHE, timing=TIMING)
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
    routers = [today.router_of(index, [old], learn_speeds=True) for _ in range(2)]
    in_turn = itertools.cycle(routers)

    def send(body):
        connection = connect(next(in_turn).url)
        connection.request("POST", "/v1/completions", json.dumps(body), {"connection": "close"})
        return connection.getresponse()

    with Conversations(send, "m", users=4, tokens=2_000, turns=10_000, pause_s=0.4) as load:
        today.eventually("all have begun", 0, lambda: sum(not turn.is_later for turn in load.done) == 4)
        today.eventually("routers know the speed", 0, lambda: len(load.done) >= 24)
        new = engine_with_agent(today, index)
        for router in routers:
            router.wait_for([new])
        start = time.monotonic()
        done = drain(today, index, routers[0].url, old, "--wait", "--timeout", "100s")
        assert done.returncode == 0 and "may stop" in done.stdout, done
        old.role.signal(signal.SIGKILL)
        before = len(load.done)
        today.eventually("more turns", 0, lambda: len(load.done) > before + 12)
    assert load.since(start)[1:] == (0, [])
    assert 1 <= copies(routers) <= 12


@pytest.mark.parametrize("when", ["before", "during"])
def test_turns_stay_although_a_router_hears_late_that_somebody_waits(today, when):
    """The drain comes through the index's log, and the wait for it from the router that is asked."""
    index = today.index()
    old, link = engine_with_agent(today, index), SlowLink(index)
    asked, other = today.router_of(link.address, [old]), today.router_of(index, [old])
    first = {"model": "m", "prompt": tokens(1, 1_000), "max_tokens": 1}
    assert other.complete(first).status == 200
    new = engine_with_agent(today, index)
    other.wait_for([new])

    def would_stay():
        candidates = other.explain(first | {"prompt": first["prompt"] + [7] * 80})["candidates"]
        return any(each["gpu_tokens"] and each["eligible"] for each in candidates)

    today.eventually("the index has the prompt", 0, would_stay)
    link.delay_s = 0.7 if when == "before" else 0
    today.start("drain", ["drain", old.url, "--wait", "--index", index, "--router", asked.url])
    today.eventually("the drain has begun", 0, lambda: not other.reaches([old]), pause=0.01)
    if when == "during":
        today.eventually("the other router knows of the wait", 0, would_stay)
        link.delay_s = 2
        time.sleep(1.5)
    assert would_stay()


def test_copies_drop_the_thinking_budget_and_their_failures_are_a_finding(today):
    index, old, new = today.index(), FaultyEngine(), FaultyEngine(lambda _, request: error(400))
    today.agent(index, [{"url": old.url}])
    router = today.router_of(index, [old], tokenizer=str(ROOT / "crates/tokens/assets"), tokenize_budget_ms=60_000)
    thinking = {"type": "enabled", "budget_tokens": 2_048}
    talks = [body(MESSAGES, f"{number} " + "stone " * 2_000, max_tokens=4_096, thinking=thinking) for number in range(4)]
    today.eventually("the tokenizer", 0, lambda: router.status()["pools"][0]["tokenizer_loaded"])

    def is_found_after_a_turn():
        for talk in talks:
            post(router.url + MESSAGES, talk)
            talk["messages"] += [{"role": "assistant", "content": "a"}, {"role": "user", "content": "more " * 20}]
        return "hand_over_fails" in str(router.status()["findings"])

    assert not is_found_after_a_turn() and not is_found_after_a_turn()
    today.agent(index, [{"url": new.url}])
    router.wait_for([new])
    today.start("drain", ["drain", old.url, "--wait", "--index", index, "--router", router.url])
    today.eventually("the drain has begun", 0, lambda: not router.reaches([old]))
    today.eventually("the finding", 0, is_found_after_a_turn, pause=0.5)
    sent = [request.json() for request in new.generations if request.path == MESSAGES]
    assert {each["thinking"] for each in sent if each["max_tokens"] == 1} == {None}


def test_wait_fails_at_its_deadline_and_needs_a_router(today):
    index = today.index()
    engine = today.engine(timing=TIMING)
    today.agent(index, [{"url": engine.url}])
    router = today.router_of(index, [engine])
    refused = drain(today, index, engine.url, engine, "--wait", "--force")
    assert refused.returncode != 0 and "--router" in refused.stderr
    assert not today.workers(index)[0]["draining"]
    running = connect(router.url)
    running.request("POST", "/v1/completions", json.dumps({"model": "m", "prompt": [7] * 200, "max_tokens": 7_000, "ignore_eos": True}))
    today.eventually("it runs", 0, lambda: post(f"{router.url}/cairn/drain?seconds=0", b"").json()["requests"] == 1)
    late = drain(today, index, router.url, engine, "--wait", "--force", "--timeout", "3s")
    assert late.returncode != 0 and "requests to finish: 1" in late.stderr, late
    running.close()
    assert drain(today, index, router.url, engine, "--wait", "--force", "--timeout", "30s").returncode == 0


def test_only_the_engine_itself_needs_no_token(today):
    engine, token = today.engine(), today.folder / "token"
    token.write_text("token-of-the-operators-0123456789")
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
