"""No client takes what belongs to another one. Engines stay full until a scenario releases them, so only order and counts matter."""

import contextlib
import http.client
import itertools
import json
import re
import select
import socket
import time
from concurrent.futures import Future
from threading import Thread

import pytest
from client import connect, get, post
from faulty_engine import RESPONSES, answer
from mock_engine import MockEngine, Reply
from one_slot_engine import HOLDER, OneSlotEngine
from testkit import wait_until

CLASSES = {"classes": {"high": 10, "low": -10}, "trust_headers": True}
HIGH, LOW = {"x-cairn-class": "high"}, {"x-cairn-class": "low"}
# A simulated engine then needs over three minutes for `ENDLESS` tokens.
SLOW, ENDLESS = {"speed": 0.1}, 3_000
FIRST_TOKENS = itertools.cycle(range(10, 3_900))


def request(name="", length=20, **more):
    return {"model": "m", "user": name, "prompt": [next(FIRST_TOKENS)] + [7] * (length - 1), "max_tokens": 2, "stream": True, **more}


def series(router, metric):
    """The labels and the value of each series."""
    found = re.findall(rf"^cairn_router_{metric}{{(.*)}} (\S+)$", get(f"{router.url}/metrics").body.decode(), re.M)
    return [(dict(re.findall(r'(\w+)="(.*?)"', labels)), float(value)) for labels, value in found]


def waiting(router):
    return sum(count for _, count in series(router, "queue_requests"))


def reasons(router):
    return [row["reason"] for row in get(f"{router.url}/cairn/queue").json()["waiting"]]


def exits(router):
    return {labels["reason"]: count for labels, count in series(router, "queue_exits_total") if count and labels["pool"] == "m"}


def has_bytes(connection, within=0):
    return bool(select.select([connection.sock], [], [], within)[0])


def outcome(connection):
    """`served`, or the code of the error. After a long wait, that is an event."""
    response = connection.getresponse()
    text = response.read().decode()
    if found := re.search(r'"code": ?"(\w+)"', text):
        assert response.status == 429 or text.startswith(" \n"), text
        return found[1]
    return "served" if response.status == 200 else text


def assert_served(bed, connection):
    """Like `outcome`, but doesn't wait long for a release that holds the request."""
    result = Future()

    def read():
        try:
            result.set_result(outcome(connection))
        except (OSError, http.client.HTTPException, AssertionError) as error:
            result.set_exception(error)

    Thread(target=read, daemon=True).start()
    bed.eventually("the request is answered", 3, result.done)
    assert result.result() == "served"


@pytest.fixture
def send():
    """Sends a request, and returns its connection. Name it after the testbed, so that clients leave before the router stops."""
    connections = []

    def one(router, body, headers=None, path="/v1/completions"):
        connections.append(connect(router.url))
        connections[-1].request("POST", path, json.dumps(body), headers or {})
        return connections[-1]

    yield one
    for connection in connections:
        if connection.sock:
            with contextlib.suppress(OSError):
                connection.sock.shutdown(socket.SHUT_RDWR)
        connection.close()


def follow(bed, index, engine):
    bed.agent(index, [{"url": engine.url, "events": "off", "max_num_seqs": 1}])


def router_for(bed, *engines, **queue):
    return bed.cluster(engines, [{"events": "off", "max_num_seqs": 1}] * len(engines), queue=CLASSES | queue)


def fill(send, router, engine, **more):
    """One request takes the engine's slot, and another one waits there. Further ones have to wait in the router."""
    # The router learns the usual response length. Until then, it assumes that a response takes 10 s.
    for _ in range(12):
        router.complete(request(max_tokens=4, **more))
    send(router, request(HOLDER, **more)).getresponse().readline()
    send(router, request("next", **more))
    wait_until("the engine is full", lambda: "next" in engine.arrived)


def full_engine(bed, send, **queue):
    engine = OneSlotEngine()
    router = router_for(bed, engine, **queue)
    fill(send, router, engine)
    return engine, router


def order(engine):
    """The requests that have reached an engine since it was filled."""
    return engine.arrived[engine.arrived.index("next") + 1 :]


def wait_for_arrival(router, engine, count):
    wait_until(f"{count} requests have arrived", lambda: len(order(engine)) + waiting(router) == count)


@pytest.mark.parametrize(("limit", "streams"), [("max_silent_wait_ms", False), ("max_wait_ms", True)])
def test_flood_beyond_a_limit_does_not_pass_a_higher_class(today, send, limit, streams):
    engine, router = full_engine(today, send, **{limit: 4})
    flood = [send(router, request("low", stream=streams), LOW) for _ in range(16)]
    wait_for_arrival(router, engine, 16)
    assert not has_bytes(flood[-1], within=0.5)
    urgent = send(router, request("high"), HIGH)
    wait_for_arrival(router, engine, 17)
    engine.release()
    assert {outcome(connection) for connection in [urgent, *flood]} == {"served"}
    # One may be overdue, and two that are sent together may arrive in either order.
    assert order(engine).index("high") <= 2


def test_lower_class_gets_429_beyond_its_share_of_the_queue(today, send):
    engine, router = full_engine(today, send, max_requests=8)
    flood = [send(router, request("low"), LOW) for _ in range(6)]
    wait_for_arrival(router, engine, 6)
    assert outcome(send(router, request("low"), LOW)) == "queue_full"
    # The highest class may exceed the limit.
    urgent = [send(router, request("high"), HIGH) for _ in range(9)]
    wait_for_arrival(router, engine, 15)
    engine.release()
    assert {outcome(connection) for connection in [*urgent, *flood]} == {"served"}
    assert exits(router)["queue_full"] == 1


@pytest.mark.parametrize("ttft_ms", [0, 1_000], ids=["no_slo", "late"])
def test_without_classes_the_queue_follows_the_priority_field(today, send, ttft_ms):
    engine, router = full_engine(today, send, classes={}, target_ttft_ms=ttft_ms)
    sent = [send(router, request("job", priority=10)) for _ in range(4)]
    sent += [send(router, request("chat")), send(router, request("header", priority=10), {"x-vllm-priority": "-1"})]
    wait_for_arrival(router, engine, 6)
    time.sleep(ttft_ms / 1_000)
    sent += [send(router, request("job", priority=10)) for _ in range(4)]
    wait_for_arrival(router, engine, 10)
    engine.release()
    assert {outcome(connection) for connection in sent} == {"served"}
    # One may be overdue.
    assert [name for name in order(engine)[:3] if name != "job"] == ["header", "chat"]


@pytest.mark.parametrize(("max_requests", "places"), [(3, 3), (8, 6)], ids=["whole_queue", "part_of_one_tenant"])
def test_higher_class_displaces_the_newest_request_of_the_lowest(today, send, max_requests, places):
    engine, router = full_engine(today, send, max_requests=max_requests, refuse_when_full=True)
    queued = []
    for headers in [*[LOW] * (places - 1), {}]:
        queued.append(send(router, request(), headers))
        wait_for_arrival(router, engine, len(queued))
    assert outcome(send(router, request(), LOW)) == "queue_full"
    newest, urgent = queued.pop(-2), send(router, request("high"), HIGH)
    wait_until("one is refused", lambda: any(map(has_bytes, [newest, urgent, *queued])))
    engine.release()
    assert (outcome(urgent), outcome(newest)) == ("served", "queue_full")
    assert {outcome(connection) for connection in queued} == {"served"}
    assert exits(router)["queue_full"] == 2


def test_stream_with_a_short_longest_wait_gets_no_keep_alive(today, send):
    engine, router = full_engine(today, send, max_wait_ms=19_000, keep_alive_after_ms=100)
    connection = send(router, request())
    wait_for_arrival(router, engine, 1)
    assert not has_bytes(connection, within=1)
    assert waiting(router) == 1
    engine.release()
    assert {line[:5] for line in connection.getresponse().read().splitlines() if line} == {b"data:"}


@pytest.mark.parametrize(("limit", "streams"), [("max_silent_wait_ms", False), ("max_wait_ms", True)])
def test_longest_wait_ends_a_hold_for_the_working_set(today, send, limit, streams):
    def exits_during_a_hold():
        """A new router holds conversations for 3 s if first turns fill half of the cache. None if the machine took longer."""
        engine = today.engine(max_model_len=8_000, cache={"gpu_blocks": 512}, scheduler={"max_num_seqs": 1}, timing=SLOW)
        router = today.cluster([engine], [{"max_num_seqs": 1}], queue=CLASSES | {limit: 100})
        first = send(router, request(length=4_500, max_tokens=ENDLESS, ignore_eos=True))
        first.getresponse().readline()
        send(router, request(length=100, max_tokens=ENDLESS, ignore_eos=True))
        wait_until("the engine is full", lambda: state(engine)["waiting"] == 1)
        # The limit doesn't apply to this one. In a negative class, it would have another working set.
        send(router, request(length=1_200, stream=not streams))
        wait_until("the hold begins", lambda: reasons(router) == ["working_set"])
        first.close()
        # A shorter prompt of this class would be spared the hold.
        send(router, request(length=1_200, stream=streams), HIGH)
        found = wait_until("one leaves the queue", lambda: exits(router))
        return found if reasons(router) == ["working_set"] else None

    assert wait_until("a request leaves during a hold", exits_during_a_hold) == {"hold_ended": 1}


@pytest.mark.parametrize("headers", [HIGH, {}, LOW], ids=["higher_class", "same_class", "lower_class"])
def test_long_prompt_that_fits_nowhere_reserves_one_engine_at_most(today, send, headers):
    settings = {"max_model_len": 20_000, "cache": {"gpu_blocks": 1_500}, "timing": {"speed": 0.2}}
    engines = [today.engine(other_names=[name], **settings) for name in "ab"]
    router = today.cluster(engines, queue=CLASSES)
    for connection in [send(router, request(length=13_000, model=name, max_tokens=2 * ENDLESS, ignore_eos=True)) for name in "ab"]:
        next(line for line in connection.getresponse() if line.startswith(b"data:"))
    # It can't meet this target, so it is overdue at once.
    send(router, request(length=13_000), {"x-llm-d-slo-ttft-ms": "1"})
    wait_until("it waits for memory", lambda: reasons(router) == ["engines_busy"])
    for _ in range(4):
        assert_served(today, send(router, request(), headers))
    assert waiting(router) == 1


def test_turn_that_waits_for_a_draining_engine_delays_no_other(today, send):
    old = today.engine(scheduler={"max_num_seqs": 1}, timing=SLOW, adapters=[{"name": "sql"}])
    idle, index = today.engine(), today.index()
    today.agent(index, [{"url": old.url, "max_num_seqs": 1}, {"url": idle.url}])
    router = today.router_of(index, [old, idle])
    first = request(length=1_500, model="sql")
    wait_until("the first turn is served", lambda: router.complete(first).status == 200)
    wait_until("the index has it", lambda: any(each["gpu_tokens"] for each in router.explain(first)["candidates"]))
    for _ in range(2):
        send(router, request(model="sql", max_tokens=ENDLESS, ignore_eos=True))
    wait_until("the engine is full", lambda: (state(old)["running"], state(old)["waiting"]) == (1, 1))
    today.start("drain", ["drain", old.url, "--wait", "--timeout", "60m", "--index", index, "--router", router.url])
    wait_until("the router knows of the drain", lambda: not router.reaches([old]))
    send(router, first | {"prompt": first["prompt"] + [7] * 40})
    wait_until("the turn waits", lambda: waiting(router) == 1)
    for _ in range(4):
        assert_served(today, send(router, request(length=200)))
    assert waiting(router) == 1
    # A busy machine can only lower this.
    before, began = router.role.cpu_seconds(), time.monotonic()
    time.sleep(2)
    assert router.role.cpu_seconds() - before < 0.25 * (time.monotonic() - began)


def state(engine):
    return get(f"{engine.url}/sim/state").json()["ranks"][0]


@pytest.mark.parametrize("base", ["m", None], ids=["adapter", "other_name"])
def test_flood_for_one_engine_costs_no_request_for_an_idle_one_its_deadline(today, send, base):
    flooded, idle = OneSlotEngine(), OneSlotEngine()
    flooded.models["sql"] = base
    router = router_for(today, flooded, idle, deadline_ms=15_000)
    wait_until("the router knows the name", lambda: b'"sql"' in get(f"{router.url}/v1/models").body)
    fill(send, router, flooded, model="sql")
    flood = [send(router, request(length=20_000, model="sql")) for _ in range(60)]
    wait_until("all wait or are refused", lambda: sum(map(has_bytes, flood)) + waiting(router) >= len(flood))
    assert outcome(send(router, request("base", length=30_000))) == "served"
    assert idle.arrived == ["base"]


@pytest.mark.parametrize("streams", [True, False], ids=["stream", "whole"])
def test_tenant_that_leaves_before_the_end_of_its_answers_pays_for_them(today, send, streams):
    engine, router = full_engine(today, send)
    for number, tenant in itertools.product(range(30), ["leaves", "stays"]):
        name = f"{tenant} {number}"
        connection = send(router, request(name, max_tokens=20, stream=streams), {"x-llm-d-inference-fairness-id": tenant})
        if tenant == "leaves":
            engine.leaves[name] = connection.close
    wait_for_arrival(router, engine, 60)
    engine.release()
    wait_until("half of them had their turn", lambda: len(order(engine)) >= 30)
    turns = "".join(name[0] for name in order(engine)[:30])
    assert 0.35 <= turns.count("l") / len(turns) <= 0.65, turns


@pytest.mark.parametrize("streams", [True, False], ids=["stream", "whole"])
def test_client_that_leaves_is_not_blamed_for_engines_that_stop_later(today, send, streams):
    engines = [today.engine(timing=SLOW) for _ in range(5)]
    router = today.router(engines)
    probe = request(max_tokens=ENDLESS, ignore_eos=True, stream=streams)

    def probe_and_stop_its_engine():
        connection = send(router, probe)

        def running():
            return [engine for engine in engines if state(engine)["running"]]

        wait_until("it runs or is refused", lambda: running() or has_bytes(connection))
        assert running(), connection.getresponse().read()
        [engine] = running()
        # An attempt that ends at once is weaker evidence.
        time.sleep(0.5)
        connection.close()
        wait_until("the engine is idle", lambda: not running())
        engines.remove(engine)
        engine.role.stop()
        wait_until("the router notices", lambda: not router.reaches([engine]))

    while engines:
        probe_and_stop_its_engine()


def test_waiting_follow_ups_of_a_stored_response_ignore_an_engine_that_joins(today, send):
    owner, joining, index = OneSlotEngine(), MockEngine(), today.index()
    owner.routes[RESPONSES] = lambda sent: Reply(200, {"id": sent.json().get("request_id"), "object": "response", "output": []})
    follow(today, index, owner)
    router = today.router_of(index, [owner])
    stored = post(router.url + RESPONSES, {"model": "m", "input": "hello"}).json()["id"]
    owner.routes[RESPONSES] = answer
    fill(send, router, owner)
    body = {"model": "m", "previous_response_id": stored, "stream": True}
    follow_ups = [send(router, body | {"input": f"question {number}"}, path=RESPONSES) for number in range(8)]
    wait_until("they wait", lambda: waiting(router) == 8)
    follow(today, index, joining)
    router.wait_for([joining])
    assert_served(today, send(router, request()))
    owner.release()
    outcomes = {outcome(connection) for connection in follow_ups}
    assert (sum(sent.path == RESPONSES for sent in joining.seen), outcomes) == (0, {"served"})


def test_each_exit_from_the_queue_is_counted_once_with_its_reason(today, send):
    engine, router = full_engine(today, send, max_requests=2, refuse_when_full=True)
    assert exits(router) == {}
    stays, leaves = send(router, request()), send(router, request())
    wait_for_arrival(router, engine, 2)
    assert outcome(send(router, request())) == "queue_full"
    leaves.close()
    wait_until("one has left", lambda: waiting(router) == 1)
    engine.release()
    assert outcome(stays) == "served"
    assert exits(router) == {"queue_full": 1, "client_left": 1, "turn": 1}


def test_missed_deadline_is_counted_at_arrival_and_after_a_wait(today, send):
    _, router = full_engine(today, send, deadline_ms=5_000)
    flood = [send(router, request(length=20_000)) for _ in range(16)]
    assert {outcome(connection) for connection in flood} == {"deadline"}
    assert exits(router) == {"deadline": 16}
