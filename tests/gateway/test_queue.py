"""Requests wait in the picker, by the priorities of InferenceObjectives."""

import contextlib
import http.client
import itertools
import json
import random

import client
from mock_engine import MockEngine, Reply
from pickers import PICKER, await_idle, await_metric, begin, metric
from testkit import wait_until

OBJECTIVES = "/apis/llm-d.ai/v1alpha2/namespaces/ml/inferenceobjectives"
OBJECTIVES_V1 = OBJECTIVES.replace("v1alpha2", "v1")
POOL = "/apis/inference.networking.k8s.io/v1/namespaces/ml/inferencepools/qwen"


def request(seed, **more):
    return {"model": "m", "prompt": random.Random(seed).choices(range(5, 400), k=30_000), "max_tokens": 1, "stream": True, **more}


def status(connection):
    with connection:
        response = http.client.HTTPResponse(connection)
        response.begin()
        response.close()
        return response.status


class Busy:
    """A picker before an engine that needs minutes for a prompt."""

    def __init__(self, site, picker=PICKER, **queue):
        engine = site.engine(timing={"speed": 0.001})
        self.router = site.router([engine], picker=picker, queue=queue)
        self.urls = site.envoy([self.router], [engine]).urls
        self.numbers, self.running = itertools.count(), []

    def send_until(self, name, style):
        """Returns the connection of the first request that raises a metric instead of going to the engine."""
        while True:
            decided = metric(self.router, "decisions_total")
            connection = begin(self.urls[style], request(next(self.numbers)))
            wait_until("a decision", lambda old=decided: metric(self.router, "decisions_total") > old or metric(self.router, name))
            if metric(self.router, name):
                return connection
            self.running.append(connection)

    def leave(self):
        for connection in self.running:
            connection.close()


def test_requests_wait_until_they_leave_or_have_their_turn(site):
    busy = Busy(site)
    busy.send_until("queue_requests", "metadata").close()
    await_metric(busy.router, "in_flight", len(busy.running))
    wait_until("Envoy's own timeout", lambda: status(begin(busy.urls["impatient"], request(next(busy.numbers)))) in (408, 504), pause=0)
    await_metric(busy.router, "in_flight", len(busy.running))
    waiting = busy.send_until("queue_requests", "header")
    busy.leave()
    assert status(waiting) == 200
    await_idle(busy.router)


def test_responses_behind_a_gateway_have_slack_and_are_counted(site):
    engine = site.engine(timing={"speed": 0.2})
    router = site.router([engine], picker=PICKER)
    url, short = site.envoy([router], [engine]).urls["metadata"], request(0, prompt=[7] * 50, ignore_eos=True)
    for target, outcome in [("1", "slow_response"), ("60000", "in_time")]:
        client.post(f"{url}/v1/completions", short | {"max_tokens": 20}, {"x-llm-d-slo-tpot-ms": target})
        await_metric(router, f'target_requests_total{{outcome="{outcome}",pool="m"}}', 1)

    def is_at_risk():
        with contextlib.closing(client.connect(url)) as running:
            running.request("POST", "/v1/completions", json.dumps(short | {"max_tokens": 40}), {"x-llm-d-slo-tpot-ms": "100"})
            response = running.getresponse()
            return any(router.explain(request(1))["candidates"][0]["risk_ms"] > 0 for _ in response)

    wait_until("a long prompt would put the response at risk", is_at_risk)


def test_requests_are_shed(site):
    busy = Busy(site, max_requests=0, refuse_when_full=True)
    with busy.send_until("refused_total", "metadata") as shed:
        head = shed.recv(1000).decode()
    assert all(part in head for part in ("HTTP/1.1 429", "retry-after: ", "x-llm-d-request-dropped-reason: rejected-saturated")), head
    busy.leave()
    await_idle(busy.router)


def test_target_refuses_only_low_classes_and_only_instead_of_a_wait(site):
    def send(url, objective):
        headers = {"x-llm-d-slo-ttft-ms": "1", "x-llm-d-inference-objective": objective}
        return client.post(f"{url}/v1/completions", request(objective), headers)

    engine, classes = site.engine(), {"critical": 10, "batch": -10}
    idle = site.envoy([site.router([engine], picker=PICKER, queue={"classes": classes})], [engine])
    assert [send(idle.urls["header"], name).status for name in classes] == [200, 200]
    busy = Busy(site, classes=classes)
    with busy.send_until("queue_requests", "header"):
        late = send(busy.urls["buffered"], "batch")
    assert (late.status, late.headers["x-llm-d-request-dropped-reason"]) == (429, "rejected-ttl-expired")
    busy.leave()


def test_ttl_ends_a_wait_and_responses_name_their_wait(site):
    busy = Busy(site)
    with busy.send_until("queue_requests", "header") as waiting:
        late = client.post(f"{busy.urls['header']}/v1/completions", request("late"), {"x-llm-d-inference-ttl": "300ms"})
        assert (late.status, late.headers["x-llm-d-request-dropped-reason"]) == (429, "rejected-ttl-expired")
        busy.leave()
        with http.client.HTTPResponse(waiting) as response:
            response.begin()
            assert int(response.headers["x-llm-d-flow-queue-duration-ms"]) >= 300


def test_lower_classes_leave_streams_for_the_highest(site):
    busy = Busy(site, PICKER | {"max_streams": 8}, classes={"interactive": 10})
    while not metric(busy.router, "refused_total"):
        seen = metric(busy.router, "in_flight")
        busy.running.append(begin(busy.urls["header"], request(next(busy.numbers))))
        wait_until("it arrives", lambda old=seen: metric(busy.router, "reservations") + metric(busy.router, "queue_requests") > old
                   or metric(busy.router, "refused_total"))
    await_metric(busy.router, "in_flight", 6)
    urgent = begin(busy.urls["header"], request("urgent"), "x-llm-d-inference-objective: interactive\r\n")
    await_metric(busy.router, "in_flight", 7)
    busy.leave()
    assert status(urgent) == 200


def test_objectives_are_priorities(site):
    def objective(name, pool, **spec):
        return {"metadata": {"name": name}, "spec": {"poolRef": {"name": pool}, **spec}}

    items = [objective("chat", "qwen", priority=10), objective("batch", "qwen", priority=-3), objective("plain", "qwen")]
    kubernetes = MockEngine(routes={OBJECTIVES: lambda _: Reply(200, {"items": [*items, objective("foreign", "other", priority=99)]})})
    engine = MockEngine()
    picker = PICKER | {"inference_pools": ["ml/qwen"], "api_server": kubernetes.url}
    router = site.router([engine], picker=picker, queue={"engine_priorities": True})
    url = site.envoy([router], [engine]).urls["header"]
    wait_until("the objectives", lambda: "read the InferenceObjectives" in router.role.text())
    # vLLM takes lower numbers first.
    for name, priority in (("chat", -10), ("batch", 3), ("plain", 0), ("foreign", 0)):
        body = {"model": "m", "prompt": "Hello", "priority": -50}
        assert client.post(f"{url}/v1/completions", body, {"x-llm-d-inference-objective": name}).status == 200
        assert engine.completions()[-1].json()["priority"] == priority


class Objectives:
    """A picker in a cluster that serves only llm-d.ai/v1. All objectives have priority 10."""

    def __init__(self, site, specs, pool):
        items = [{"metadata": {"name": name}, "spec": {"priority": 10, **spec}} for name, spec in specs.items()]
        self.kubernetes = MockEngine(routes={OBJECTIVES_V1: lambda _: Reply(200, {"items": items}), POOL: lambda _: pool})
        self.engine = MockEngine()
        picker = PICKER | {"inference_pools": ["ml/qwen"], "api_server": self.kubernetes.url}
        self.router = site.router([self.engine], picker=picker, queue={"engine_priorities": True})
        self.url = site.envoy([self.router], [self.engine]).urls["header"]
        wait_until("the first read", lambda: "InferenceObjectives" in self.router.role.text())

    def applies(self, name):
        assert client.post(f"{self.url}/v1/completions", {"model": "m", "prompt": "a"}, {"x-llm-d-inference-objective": name}).status == 200
        return self.engine.completions()[-1].json()["priority"] == -10

    def problems(self, check):
        return " ".join(finding["problem"] for finding in self.router.status()["findings"] if finding["check"] == check)


def selector(key, operator, *values, **labels):
    return {"poolSelector": {"matchLabels": labels, "matchExpressions": [{"key": key, "operator": operator, "values": values or None}]}}


def test_v1_objectives_list_or_select_their_pools(site):
    ours = {
        "listed": {"poolRefs": [{"name": "other"}, {"name": "qwen", "group": "inference.networking.k8s.io"}]},
        "either": {"poolRefs": [{"name": "other"}], "poolSelector": {"matchLabels": {"tier": "a"}}},
        "in": selector("tier", "In", "b", "a"),
        "not-in": selector("zone", "NotIn", "a"),
        "exists": selector("tier", "Exists"),
        "absent": selector("zone", "DoesNotExist"),
    }
    foreign = {
        "other-group": {"poolRefs": [{"name": "qwen", "group": "example.com"}]},
        "other-label": selector("tier", "Exists", tier="b"),
        "excluded": selector("tier", "NotIn", "a", tier="a"),
        "invalid": selector("tier", "Like", "a"),
        "other-pool": {"poolRefs": [{"name": "other"}]},
    }
    picker = Objectives(site, ours | foreign, Reply(200, {"metadata": {"labels": {"tier": "a"}}}))
    assert [name for name in ours if not picker.applies(name)] == []
    assert not picker.problems("objective_unknown") and not picker.problems("objectives_unreadable")
    assert [name for name in foreign if picker.applies(name)] == []
    assert "other-pool" in picker.problems("objective_unknown")


def test_unreadable_objectives_are_findings_and_others_stay(site):
    specs = {"listed": {"poolRefs": [{"name": "qwen"}]}, "selected": selector("zone", "DoesNotExist"), "future": {"pools": ["qwen"]}}
    picker = Objectives(site, specs, Reply(403))
    assert [name for name in specs if picker.applies(name)] == ["listed"]
    assert all(part in picker.problems("objectives_unreadable") for part in ("ml/qwen", "403", "ml/future"))
    picker.kubernetes.routes[OBJECTIVES_V1] = lambda _: Reply(503)
    wait_until("the next read fails", lambda: "503" in picker.problems("objectives_unreadable"), pause=0.5)
    assert picker.applies("listed")
