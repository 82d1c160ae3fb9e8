"""An engine on several nodes has its only API server in the leader of a LeaderWorkerSet's group, and ends with any of its Pods."""

import http.client
import json
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import pod_api
import pytest
from client import get
from mock_engine import MockEngine
from pod_api import SET, Kubernetes
from testbed import Testbed
from testkit import Port

FOLLOWER, STRANGER = "127.0.0.3", "127.0.0.4"


def pod(group: int, index: int, address: str, port: int) -> dict[str, Any]:
    name = f"m-{group}-{index}"
    labels = {"app": "m", f"{SET}/name": "m", f"{SET}/group-index": str(group), f"{SET}/worker-index": str(index)}
    return {
        "metadata": {"name": name, "namespace": "s", "uid": name, "resourceVersion": "1", "labels": labels},
        "spec": {"nodeName": f"node-{index}", "containers": [{"ports": [{"containerPort": port}]}]},
        "status": {"phase": "Running", "podIP": address, "conditions": [{"type": "Ready", "status": "True"}]},
    }


@pytest.fixture
def kubernetes() -> Iterator[Kubernetes]:
    with pod_api.serving() as server:
        yield server


def hook(url: str, address: str) -> object:
    """What the hook of the Pod at this address learns."""
    with closing(http.client.HTTPConnection(urlsplit(url).netloc, source_address=(address, 0))) as connection:
        connection.request("POST", "/cairn/drain?seconds=300")
        response = connection.getresponse()
        return json.load(response).get("phase", response.status)


def test_follower_on_another_node_drains_its_leader(today: Testbed, kubernetes: Kubernetes) -> None:
    leaders, unused, status = [MockEngine(), MockEngine()], Port(), Port()
    follower = pod(0, 1, FOLLOWER, unused.number)
    kubernetes.pods += [follower, *(pod(group, 0, "127.0.0.1", urlsplit(each.url).port or 0) for group, each in enumerate(leaders))]
    index, found = today.index(), {"api_server": f"http://127.0.0.1:{kubernetes.server_port}", "selectors": ["app=m"], "namespaces": ["s"]}
    today.agent(index, [], kubernetes={**found, "node": "node-0"})
    today.agent(index, [], kubernetes={**found, "node": "node-1"}, metrics={"listen": str(status)})
    router = today.router_of(index, leaders)
    today.eventually("the follower's hook is known", 0, lambda: hook(router.url, FOLLOWER) == "serving")
    assert hook(router.url, STRANGER) == 404

    for value, serving in (("true", [False, True]), ("false", [True, True])):
        follower["metadata"]["labels"]["cairn/drain"] = value
        kubernetes.announce()
        today.eventually("the label's effect", 0, lambda serving=serving: [router.reaches([each]) for each in leaders] == serving)
        assert (hook(router.url, FOLLOWER) == "serving") == serving[0]
    page = get(f"http://{status}/status").json()
    assert list(page["kubernetes"]["pods"]) == ["s/m-0-1"] and page["engines"] == {}, page
