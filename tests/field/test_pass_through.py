"""Cairn stands in front of another router, measures its requests, and takes them over or gives them back."""

import itertools
import json
import random
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import client
import pytest
from mock_engine import CUT, MockEngine, Reply, answer_after, events
from other_router import OtherRouter, checks, pool_of, steady_clients
from test_model import SLOW_STEPS, series
from test_record import Recorder
from testkit import Port, wait_until

PASS = "pass-through"
STREAM = {"content-type": "text/event-stream"}
USAGE = {"prompt_tokens": 40, "completion_tokens": 3, "prompt_tokens_details": {"cached_tokens": 32}}


def text(word, reason=None):
    return {"choices": [{"index": 0, "text": word, "finish_reason": reason}]}


def total(router, name):
    return sum(series(router, f"cairn_router_{name}").values())


def switch(bed, index, routers, policy):
    assert policy in bed.run("policy", "m", policy, "--index", index)
    wait_until(f"all routers use {policy}", lambda: all(pool_of(router)["policy"] == policy for router in routers))


def fleet(bed, engines, other, **settings):
    index = bed.index()
    bed.agent(index, [{"url": engine.url} for engine in engines])
    return index, bed.router_of(index, engines, pass_through_url=other.url, **settings)


@pytest.mark.parametrize("is_training", [False, True])
@pytest.mark.parametrize("end", ['data: {"choices": [{"finish_reason": "abort"}]}\n\ndata: [DONE]\n\n', 'data: {"choi', ""])
def test_early_end_is_an_error_except_for_a_trainer(today, is_training, end):
    start = 'data: {"choices": [{"text": "a"}]}\n\n'
    other = OtherRouter(lambda _: Reply(200, start + end, STREAM))
    router = today.router([MockEngine()], policy=PASS, pass_through_url=other.url, training={"enabled": is_training})
    rest = router.complete({"model": "m", "prompt": "a", "stream": True}).body.decode().removeprefix(start)
    assert rest == end if is_training else "error" in json.loads(rest.removeprefix("data:"))


@pytest.mark.parametrize("path", ["/v1/completions?x=1", "/v1/chat/completions", "/v1/audio/speech"])
def test_requests_and_responses_pass_unchanged(today, path):
    replies = [
        Reply(200, '{"choices": [{"text": "a"}] }', {"x-old": "1"}),
        Reply(418, "no tea", {"content-type": "text/plain"}),
        Reply(204),
        # Cairn's own routing would turn the first into a status, and end the second with an error event for its lack of `[DONE]`.
        Reply(200, 'data: {"error": {"message": "late", "code": 500}}\n\n', STREAM),
        Reply(200, ': hello\n\ndata: {"choices": [{"text": "a", "finish_reason": "stop"}]}\n\n', STREAM),
    ]
    bodies = [
        b'{ "prompt":"a",  "model":"m", "stream":true, "kv_transfer_params": {"a": 1.0e0} }',
        b'{"model": "unknown", "prompt": "a"}',
        json.dumps({"model": "m", "prompt": [7] * 40_000}).encode(),
        b'{"model": "m", broken',
        '{"model": "m", "prompt": "ä"}'.encode("utf-16"),
    ]
    engine, other = MockEngine(), OtherRouter()
    router = today.router([engine], policy=PASS, pass_through_url=other.url + "/v1/")
    for body, reply in itertools.product(bodies, replies):
        other.respond = lambda _, reply=reply: reply
        response = client.post(router.url + path, body, {"authorization": "Bearer k", "x-session-id": "s"})
        assert (response.status, response.body.decode()) == (reply.status, reply.body)
        assert all(response.headers[name] == value for name, value in reply.headers.items())
        got = other.seen[-1]
        assert got.path == path.partition("?")[0]
        assert (got.body, got.headers["authorization"], got.headers["x-session-id"]) == (body, "Bearer k", "s")
    assert len(other.seen) == total(router, "passed_through_total") == 25 and not engine.completions()


def test_passed_requests_are_measured_and_logged(today):
    other = OtherRouter(lambda _: events(text("a"), text("b"), text("c", "length"), {"choices": [], "usage": USAGE}))
    slos = {"target_ttft_ms": 60_000, "target_tpot_ms": 60_000}
    router = today.router([today.engine()], policy=PASS, pass_through_url=other.url, queue=slos, access_log=True)
    parent = f"00-{'ab' * 16}-{'cd' * 8}-01"
    router.complete({"model": "m", "prompt": [5] * 40, "stream": True}, {"traceparent": parent})
    assert "ab" * 16 in other.seen[-1].headers["traceparent"]
    other.respond = lambda _: Reply(200, f"data: {json.dumps(text('a'))}\n\n", STREAM)
    router.complete({"model": "m", "prompt": [5] * 40, "stream": True})
    wait_until("both have ended", lambda: router.role.text().count("passed_through") == 2)
    outcomes = {name.split('"')[1]: count for name, count in series(router, "cairn_router_target_requests_total").items() if count}
    assert outcomes == {"in_time": 1, "unserved": 1}
    assert (total(router, "ttft_seconds_count"), total(router, "tpot_seconds_count")) == (2, 1)
    assert router.status()["savings"]["accounts"][0]["saved_tokens"] == 32
    # Cairn doesn't see the demand, and an autoscaler must not take that for none.
    assert not series(router, "cairn_router_engines_needed")


def test_switch_in_both_directions_fails_no_request_and_no_stream(today):
    goes_on = threading.Event()

    def respond(request):
        def slowly():
            yield f"data: {json.dumps(text('a'))}\n\n"
            goes_on.wait()
            yield f"data: {json.dumps(text('b', 'length'))}\n\ndata: [DONE]\n\n"

        return Reply(200, slowly(), STREAM) if request.json().get("user") else events(text("a", "length"))

    engine, other = MockEngine(routes={"/v1/completions": respond}), OtherRouter(respond)
    index, router = fleet(today, [engine], other)
    with ThreadPoolExecutor() as clients, steady_clients([router.url] * 3) as statuses:
        streams = []
        for number, (policy, server) in enumerate([(PASS, other), ("kv", engine), (PASS, other)]):
            switch(today, index, [router], policy)
            before, body = len(server.completions()), {"model": "m", "prompt": "a", "stream": True, "user": f"u{number}"}
            streams.append(clients.submit(router.complete, body))

            def has_taken_over(server=server, before=before, user=body["user"]):
                new = server.completions()[before:]
                return len(new) > 5 and any(each.json().get("user") == user for each in new)

            wait_until(f"{policy} has the requests", has_taken_over)
        goes_on.set()
        assert all(b'"b"' in stream.result().body for stream in streams)
    assert set(statuses) == {200}


def test_switch_fails_no_request_that_is_being_read(today):
    engine, other = MockEngine(), OtherRouter(lambda _: Reply(200, {"choices": [{"text": "x"}]}))
    index, router = fleet(today, [engine], other)
    slow_to_read = json.dumps({"model": "m", "prompt": [5], "padding": ["\n" * 20] * 40_000}).encode()
    has_ended = threading.Event()

    def send():
        statuses = set()
        while not has_ended.is_set():
            statuses.add(router.complete(slow_to_read).status)
            engine.seen.clear()
            other.seen.clear()
        return statuses

    with ThreadPoolExecutor() as clients:
        sent = [clients.submit(send) for _ in range(3)]
        try:
            for policy in [PASS, "kv"] * 4:
                switch(today, index, [router], policy)
        finally:
            has_ended.set()
    assert [each.result() for each in sent] == [{200}] * 3


@pytest.mark.parametrize("fault", ["unreachable", "broken", "frozen", "loop"])
def test_cairn_routes_what_the_other_router_cannot_take(today, fault):
    engine, other, port = MockEngine(), OtherRouter(lambda _: CUT), Port()
    # It accepts connections, and reads nothing.
    frozen = socket.create_server(("127.0.0.1", 0))
    url = {"broken": other.url, "frozen": f"http://127.0.0.1:{frozen.getsockname()[1]}"}.get(fault, f"http://{port}")
    listen = str(port) if fault == "loop" else "127.0.0.1:0"
    router = today.router([engine], policy=PASS, pass_through_url=url, pass_through_checks_keys=fault == "loop", listen=listen)
    assert router.complete({"model": "m", "prompt": "a"}).status == 200 and len(engine.completions()) == 1
    assert series(router, "cairn_router_passed_through_total")[f'cairn_router_passed_through_total{{reason="{fault}"}}'] == 1
    assert "pass_through_failed" in checks(router)
    port.release()
    frozen.close()


def test_slow_response_is_no_frozen_router(today):
    other = OtherRouter(answer_after(7))
    router = today.router([MockEngine()], policy=PASS, pass_through_url=other.url)
    assert router.complete({"model": "m", "prompt": "a"}).json() == {"choices": [{"text": "x"}]}


def test_router_without_an_address_says_that_it_routes_itself(today):
    engine, index = MockEngine(), today.index()
    today.agent(index, [{"url": engine.url}])
    router = today.router_of(index, [engine])
    today.run("policy", "m", PASS, "--index", index)
    wait_until("the finding", lambda: "pass_through_unset" in checks(router))
    assert pool_of(router)["policy"] == "kv" and router.complete({"model": "m", "prompt": "a"}).status == 200


def test_tenants_keep_their_keys_and_caches_to_themselves(today):
    keys = {name: f"{name}1" * 16 for name in ("a", "b", "engine")}
    for name, key in keys.items():
        (today.folder / name).write_text(key)
    tenants = [{"name": name, "api_key_file": str(today.folder / name)} for name in "ab"]
    other = OtherRouter()
    router = today.router(
        [MockEngine()], policy=PASS, pass_through_url=other.url, tenant=tenants, engine_api_key_file=str(today.folder / "engine")
    )
    body = {"model": "m", "prompt": "a", "cache_salt": "shared", "kv_transfer_params": {}}
    assert [router.complete(body).status, router.complete(b"{").status] == [401, 400] and not other.seen
    for name in "ab":
        assert router.complete(body, {"authorization": f"Bearer {keys[name]}"}).status == 200
    assert {each.headers["authorization"] for each in other.seen} == {f"Bearer {keys['engine']}"}
    assert len({each.json()["cache_salt"] for each in other.seen} - {"shared"}) == 2
    assert not any("kv_transfer_params" in each.json() for each in other.seen)


class Storing(OtherRouter):
    """Stores responses, as vLLM and SMG do."""

    def __init__(self):
        super().__init__()
        self.stored = set()

    def intercept(self, request):
        if not request.path.startswith("/v1/responses"):
            return None
        body = request.json() or {"previous_response_id": request.path.rpartition("/")[2]}
        if body.get("previous_response_id") not in {None, *self.stored}:
            return Reply(404, {"error": {"message": "no such response", "code": 404}})
        self.stored.add(new := body.get("request_id", f"resp_{random.getrandbits(64)}"))
        return Reply(200, {"id": new, "output": [], "usage": {"input_tokens": 1, "output_tokens": 1}})


def test_stored_responses_survive_a_switch(today):
    engines, other = [Storing(), Storing()], Storing()
    index, router = fleet(today, engines, other)

    def respond(previous=None):
        body = {"model": "m", "input": "a"} | ({"previous_response_id": previous} if previous else {})
        response = client.post(f"{router.url}/v1/responses", body)
        assert response.status == 200, response
        return response.json()["id"]

    ids = []
    for policy in ["kv", PASS, "kv", PASS]:
        switch(today, index, [router], policy)
        ids = [*map(respond, ids), respond(), respond()]
        assert all(client.get(f"{router.url}/v1/responses/{each}").status == 200 for each in ids)
    assert other.stored and all(engine.stored for engine in engines)


def test_recording_finds_the_engines_that_the_other_router_chose(today):
    engines = [today.engine(timing=SLOW_STEPS) for _ in range(2)]
    _, router = fleet(today, engines, today.router(engines, policy="round-robin"), policy=PASS)
    wait_until("exact caches", lambda: all(worker["claim"] == "exact" for worker in router.status()["workers"]))
    recorder = Recorder(today, [router])

    def complete(seed):
        prompt = random.Random(seed).choices(range(5, 400), k=100 + 10 * seed)
        body = router.complete({"model": "m", "prompt": prompt, "max_tokens": 50, "ignore_eos": True, "stream": True}).body
        assert b"[DONE]" in body and b"prompt_tokens" not in body

    with ThreadPoolExecutor(12) as clients:
        list(clients.map(complete, range(96)))
    rows = recorder.finish()
    assert len(rows) == 96 and {row["output_length"] for row in rows} == {50}
    assert recorder.fleet["unseen_share"] == 0 and recorder.fleet["timing"], recorder.fleet
