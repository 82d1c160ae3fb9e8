"""No lower class, tenant or less urgent `priority` exhausts a limit of the router."""

import json
import threading

import pytest
from client import connect, post
from mock_engine import MockEngine, Reply
from one_slot_engine import OneSlotEngine
from testkit import HANG_SECONDS, wait_until

CLASSES = {"enabled": False, "classes": {"batch": -10}, "service_tiers": {"flex": "batch"}}
BODY = {"model": "m", "prompt": [1, 2, 3]}


class HoldingEngine(MockEngine):
    """Responds to the requests of the user `job` only after `released` is set."""

    def __init__(self, **options):
        super().__init__(**options)
        self.released, self.held = threading.Event(), []

    def complete(self, request):
        if request.json().get("user") == "job":
            self.held.append(request)
            self.released.wait(HANG_SECONDS)
        return super().complete(request)


def open_job(router, engine, count, body, headers=None):
    """Keeps `count` requests open. Returns their connections, and the response to one more."""
    connections = [connect(router.url) for _ in range(count + 1)]
    for number, connection in enumerate(connections):
        wait_until("the engine has the requests so far", lambda number=number: len(engine.held) == number)
        connection.request("POST", "/v1/completions", json.dumps(BODY | {"user": "job"} | body), headers or {})
    return connections[:-1], connections[-1].getresponse()


def assert_rejected(router, response, limit):
    assert (response.status, response.headers["retry-after"], response.headers["connection"]) == (429, "5", "close")
    assert json.load(response)["error"]["code"] == "share_exceeded"
    [found] = [one for one in router.status()["findings"] if one["check"] == "share_exceeded"]
    assert limit in found["problem"]
    wait_until("the log names the limit", lambda: limit in router.role.text())


def finish(engine, connections):
    engine.released.set()
    for connection in connections:
        response = connection.getresponse()
        assert (response.status, b"hello" in response.read()) == (200, True)


def tenants(folder):
    for name in ("job", "chat"):
        (folder / name).write_text(f"{name}-7f3a9c2e51d84b60a8b1c7d2e9f30516")
    return [{"name": name, "api_key_file": str(folder / name)} for name in ("job", "chat")]


def key(name):
    return {"authorization": f"Bearer {name}-7f3a9c2e51d84b60a8b1c7d2e9f30516"}


@pytest.mark.parametrize("kind", ["class", "tenant", "priority"])
def test_job_leaves_connections_to_others(today, tmp_path, kind):
    settings, body, of_job, of_chat = {
        "class": ({"queue": CLASSES}, {"service_tier": "flex"}, {}, {}),
        "tenant": ({"tenant": tenants(tmp_path)}, {}, key("job"), key("chat")),
        "priority": ({}, {"priority": 10}, {}, {}),
    }[kind]
    engine = HoldingEngine()
    router = today.router([engine], **{"max_connections": 16, "queue": {"enabled": False}, **settings})
    connections, rejected = open_job(router, engine, 12, body, of_job)
    assert_rejected(router, rejected, "connections")
    assert router.complete(BODY, of_chat).status == 200
    finish(engine, connections)
    # Idle connections count until they are closed.
    assert router.complete(BODY | body, of_job).status == 429
    for connection in connections:
        connection.close()
    wait_until("the job has its share again", lambda: router.complete(BODY | body, of_job).status == 200)


def test_only_client_may_have_all_connections(today):
    engine = HoldingEngine()
    router = today.router([engine], max_connections=8, queue={"enabled": False})
    connections = [connect(router.url) for _ in range(8)]
    for connection in connections:
        connection.request("POST", "/v1/completions", json.dumps(BODY | {"user": "job"}))
    wait_until("the engine has all", lambda: len(engine.held) == 8)
    wait_until("the log says so", lambda: "raise max_connections" in router.role.text())
    finish(engine, connections)
    for connection in connections:
        connection.close()


@pytest.mark.parametrize(("body", "headers"), [({"service_tier": "flex"}, {}), ({}, {"x-cairn-class": "batch"})], ids=["tier", "header"])
def test_job_leaves_memory_for_the_bodies_of_others(today, body, headers):
    engine, large = HoldingEngine(), {"padding": "x" * 1_000_000}
    router = today.router([engine], max_body_bytes=1 << 20, body_memory_bytes=5 << 20, queue=CLASSES)
    connections, rejected = open_job(router, engine, 3, body | large, headers)
    assert_rejected(router, rejected, "memory for bodies")
    assert router.complete(BODY | large).status == 200
    finish(engine, connections)


def test_router_without_an_index_reads_loads_and_names_its_lack_of_headroom(today):
    engines = [OneSlotEngine(), OneSlotEngine()]
    plain = today.router(engines[:1], queue={"target_ttft_ms": 2_000})
    router = today.router(engines[1:], queue={"target_ttft_ms": 2_000, "classes": {"batch": -10}})
    wait_until("it reads the load", lambda: sum(seen.path == "/metrics" for seen in engines[1].seen) >= 2)
    assert [any(one["check"] == "headroom" for one in each.status()["findings"]) for each in (plain, router)] == [False, True]


@pytest.mark.parametrize(("low_first", "expected"), [(False, -10), (True, 10)])
def test_classes_reach_sglang_in_its_direction(today, low_first, expected):
    info = {"enable_priority_scheduling": True, "schedule_low_priority_values_first": low_first}
    engine = MockEngine(owner="sglang", routes={"/server_info": lambda _: Reply(200, info)})
    router = today.router([engine], queue={"classes": {"batch": -10}, "engine_priorities": True})
    assert post(f"{router.url}/v1/completions", BODY, {"x-cairn-class": "batch"}).status == 200
    assert engine.completions()[-1].json()["priority"] == expected


def test_doctor_names_the_paths_that_lose_classes(today):
    info = {"enable_priority_scheduling": True}
    engine = MockEngine(owner="sglang", routes={"/server_info": lambda _: Reply(200, info)})

    def advice(engine, engine_priorities):
        router = today.router([engine], queue={"classes": {"batch": -10}, "engine_priorities": engine_priorities})
        return [found["change"] for found in router.status()["findings"] if "priority" in found["check"]]

    changes = " ".join(advice(engine, True))
    assert "SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES=1" in changes and "--default-priority-value" in changes
    assert advice(engine, False) == advice(MockEngine(), True) == []


def test_priority_overtakes_no_other_tenant_in_the_engine(today, tmp_path):
    engine = MockEngine()
    router = today.router([engine], tenant=tenants(tmp_path))
    for priority in (-5, 5):
        assert router.complete(BODY | {"priority": priority}, key("job")).status == 200
    assert [sent.json().get("priority") for sent in engine.completions()] == [None, 5]
