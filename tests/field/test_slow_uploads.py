"""An upload takes no slot, and pauses no lower class, while its engine waits for the client."""

import threading
import time
from http.client import HTTPConnection

import pytest
from client import connect, get, post
from held_requests import in_thread
from mock_engine import MockEngine, Reply, Request, events, vllm_metrics
from testbed import Router, Testbed
from testkit import HANG_SECONDS, wait_until

AUDIO = "/v1/audio/transcriptions"
PART = b'--x\r\ncontent-disposition: form-data; name="%s"\r\n\r\n%s\r\n'
FORM = PART % (b"model", b"m") + PART % (b"file", bytes(200_000)) + b"--x--\r\n"
HEADERS = {"content-type": "multipart/form-data; boundary=x", "content-length": str(len(FORM))}
START_BYTES = 70_000
SLOTS = 2
UPLOADS = 7


class SlowEngine(MockEngine):
    """Responds only after `released` is set."""

    def __init__(self) -> None:
        super().__init__(routes={"/metrics": vllm_metrics(), AUDIO: self.complete})
        self.released = threading.Event()
        self.begun: list[str] = []

    def complete(self, request: Request) -> Reply:
        self.begun.append(request.path)
        self.released.wait(HANG_SECONDS)
        return Reply(200, {"text": "yes"}) if request.path == AUDIO else super().complete(request)


def cluster(bed: Testbed, engines: list[SlowEngine], routers: int, **settings: object) -> tuple[str, list[Router]]:
    index = bed.index()
    bed.agent(index, [{"url": engine.url, "events": "off", "max_num_seqs": SLOTS} for engine in engines])
    return index, [bed.router_of(index, engines, body_timeout_ms=600_000, **settings) for _ in range(routers)]


def in_flight(router: Router) -> list[int]:
    return [worker["in_flight"] for worker in get(f"{router.url}/cairn/fleet").json()["workers"]]


def waiting(router: Router) -> int:
    return sum(row["requests"] for row in get(f"{router.url}/cairn/queue").json()["waiting"])


def begin_uploads(router: Router) -> list[HTTPConnection]:
    connections = [connect(router.url) for _ in range(UPLOADS)]
    for connection in connections:
        connection.request("POST", AUDIO, FORM[:START_BYTES], HEADERS)
    wait_until("all uploads are dispatched", lambda: sum(in_flight(router)) == UPLOADS)
    return connections


def test_others_get_all_slots_during_slow_uploads(today: Testbed) -> None:
    engine = SlowEngine()
    _, routers = cluster(today, [engine], routers=2)
    uploads = begin_uploads(routers[0])
    wait_until("the other router counts no upload", lambda: in_flight(routers[1]) == [0])

    for router in routers:
        engine.released.clear()
        engine.begun.clear()
        results = [
            in_thread(lambda router=router: router.complete({"model": "m", "prompt": [7] * 20})),
            in_thread(lambda router=router: post(router.url + AUDIO, FORM, HEADERS)),
        ]
        wait_until("both slots are in use", lambda: len(engine.begun) == SLOTS)
        engine.released.set()
        assert [result.result().status for result in results] == [200] * SLOTS

    for connection in uploads:
        connection.send(FORM[START_BYTES:])
    assert [connection.getresponse().status for connection in uploads] == [200] * UPLOADS


def test_slow_upload_takes_a_slot_at_its_end(today: Testbed) -> None:
    engine = SlowEngine()
    _, [router] = cluster(today, [engine], routers=1)
    left, *uploads = begin_uploads(router)
    left.close()
    for connection in uploads:
        connection.send(FORM[START_BYTES:])
    wait_until("the engine has the uploads", lambda: engine.begun.count(AUDIO) >= len(uploads) and in_flight(router) == [len(uploads)])

    results = [in_thread(lambda: router.complete({"model": "m", "prompt": [7] * 20})) for _ in range(3)]
    wait_until("all have arrived", lambda: sum(in_flight(router)) + waiting(router) == len(uploads) + 3)
    time.sleep(0.5)
    # One request may wait in the engine.
    assert waiting(router) >= 2
    engine.released.set()
    assert [result.result().status for result in results] == [200] * 3


def test_slow_uploads_are_spread_and_delay_a_drain(today: Testbed) -> None:
    engines = [SlowEngine(), SlowEngine()]
    index, routers = cluster(today, engines, routers=2)
    uploads = begin_uploads(routers[0])
    assert sorted(in_flight(routers[0])) == [3, 4]
    wait_until("the other router counts no upload", lambda: in_flight(routers[1]) == [0, 0])

    today.run("drain", engines[0].url, "--index", index)
    drain = f"{routers[1].url}/cairn/drain?engine={engines[0].url}&seconds=0"
    wait_until("the other router waits for the uploads", lambda: post(drain, b"").json()["requests"] in (3, 4))
    for connection in uploads:
        connection.close()
    wait_until("the drain is done", lambda: post(drain, b"").json()["phase"] == "done")


@pytest.mark.parametrize("has_response", [False, True], ids=["uploads", "control"])
def test_slow_uploads_pause_no_lower_class(today: Testbed, has_response: bool) -> None:
    """In the control, a response of the uploads' class runs too, and the job has to pause for it."""
    engine = SlowEngine()

    def prefill(request: Request) -> Reply:
        if request.json().get("user") != "job":
            return engine.complete(request)
        time.sleep(0.7)
        return events({"choices": [{"index": 0, "text": "a", "finish_reason": "length"}]})

    engine.routes["/v1/completions"] = prefill
    _, [router, other] = cluster(today, [engine], routers=2, queue={"classes": {"batch": -10}, "trust_headers": True})

    def run_job(tokens: range) -> list[int]:
        bodies = [{"model": "m", "user": "job", "prompt": [token] * 10_000, "max_tokens": 1, "stream": True} for token in tokens]
        return [router.complete(body, {"x-cairn-class": "batch"}).status for body in bodies]

    # A job that begins during an upload waits for another reason.
    assert run_job(range(1)) == [200]
    uploads = begin_uploads(router)
    wait_until("the other router counts no upload", lambda: in_flight(other) == [0])
    if has_response:
        in_thread(lambda: router.complete({"model": "m", "prompt": [7] * 20}))
        wait_until("the response has begun", lambda: engine.begun)

    job = in_thread(lambda: run_job(range(1, 5)))
    reasons = set()

    def is_done() -> bool:
        reasons.update(row["reason"] for row in get(f"{router.url}/cairn/queue").json()["waiting"])
        return job.done()

    wait_until("the job is done", is_done)
    engine.released.set()
    for connection in uploads:
        connection.close()
    assert job.result() == [200] * 4
    assert reasons == ({"engines_busy"} if has_response else set())
