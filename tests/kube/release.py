"""A release of the chart beside simulated engines, and the commands that the documentation gives for it."""

import base64
import functools
import http.client
import json
import os
import pathlib
import re
import secrets
import sys
import tempfile
from typing import Any

from kubernetes import Cluster
from streams import Client
from testkit import ROOT, cairn_binary, wait_until

MODEL = "cairn-tiny"
CAIRN = "/usr/bin/cairn"
CHART = str(ROOT / "deploy" / "helm" / "cairn")
EXAMPLE = ROOT / "deploy" / "helm" / "examples" / "vllm.yaml"
# Errors of a request while the Service doesn't lead to a router yet.
UNREACHABLE = (OSError, http.client.HTTPException)

# Streams last about ten seconds. A terminating Pod serves them for longer than that.
ENGINES = """
apiVersion: v1
kind: Secret
metadata: {name: engine}
stringData: {api-key: KEY}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: engine}
data:
  engine.toml: |
    allow_remote = true
    listen = "0.0.0.0:8000"
    model = "MODEL"
    [timing]
    speed = 0.1
    [responses]
    tokens_min = 80
    tokens_max = 120
    [events]
    endpoint = "tcp://*:5557"
    replay_endpoint = "tcp://*:5657"
    [security]
    cluster_token_file = "/etc/engine/api-key"
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: engine}
spec:
  replicas: 4
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm, llm-d.ai/inference-serving: "true"}
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: {runAsUser: 65532, runAsNonRoot: true}
      containers:
        - name: engine
          image: IMAGE
          args: [engine, --config, /etc/cairn/engine.toml]
          ports: [{name: http, containerPort: 8000}]
          readinessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 1
          lifecycle:
            preStop: {sleep: {seconds: 25}}
          volumeMounts:
            - {name: config, mountPath: /etc/cairn}
            - {name: key, mountPath: /etc/engine}
      volumes:
        - {name: config, configMap: {name: engine}}
        - {name: key, secret: {secretName: engine}}
"""


class Release:
    """The release `cairn` in the namespace `default` of `self.cluster`."""

    cluster: Cluster
    key = secrets.token_hex(16)

    def helm(self, command: str, *arguments: str) -> None:
        self.cluster.run("helm", command, "cairn", *arguments, "--wait", "--timeout", "8m")

    def upgrade(self, *values: str) -> None:
        self.helm("upgrade", CHART, "--reset-then-reuse-values", *(word for value in values for word in ("--set", value)))

    def manifest(self, text: str) -> str:
        return text.replace("IMAGE", f"{self.cluster.image}:{self.cluster.tag}").replace("MODEL", MODEL).replace("KEY", self.key)

    def routers(self) -> list[str]:
        pods = self.cluster.items("pods", "app.kubernetes.io/component=router")
        return [pod["metadata"]["name"] for pod in pods if serves(pod)]

    def status(self) -> Any:
        return json.loads(self.cluster.execute(self.routers()[0], CAIRN, "status", "--json"))

    def workers(self) -> dict[str, Any]:
        """The workers in the index by URL."""
        return {worker["engine_url"]: worker for worker in self.status()["workers"]}

    def draining(self) -> set[str]:
        return {url for url, worker in self.workers().items() if worker["draining"]}

    def blocks(self) -> int:
        """Number of cached blocks that the index knows."""
        return sum(worker["blocks"]["gpu"] for worker in self.workers().values())

    def follow(self, what: str, count: int) -> None:
        """Waits until `count` engine Pods are ready, and are the workers that don't drain."""
        def are_workers() -> bool:
            pods = self.cluster.items("pods", "llm-d.ai/inference-serving=true")
            ready = {f"http://{pod['status']['podIP']}:8000" for pod in pods if serves(pod)}
            return len(ready) == count and set(self.workers()) - self.draining() == ready

        wait_until(f"{what}: {count} workers", are_workers, pause=0.5)

    def values(self) -> tuple[str, str]:
        """The options of Helm with which the chart runs on this cluster."""
        service = "ClusterIP" if self.cluster.starts else "NodePort"
        image = f"image.repository={self.cluster.image},image.tag={self.cluster.tag}"
        return "--set", f"{image},router.service.type={service},engines.apiKeySecret=engine"

    def start_engines(self, count: int) -> None:
        self.cluster.apply(self.manifest(ENGINES).replace("replicas: 4", f"replicas: {count}"))

    def credentials(self) -> dict[str, str]:
        secret = json.loads(self.cluster.kubectl("get", "secret", "cairn-credentials", "-o", "json"))["data"]
        return {key: base64.b64decode(value).decode() for key, value in secret.items()}

    @functools.cached_property
    def ca(self) -> str:
        return self.credentials()["ca.crt"]

    def connect(self) -> Client:
        return Client(self.cluster.address("cairn-router"), "cairn-router.default.svc", self.ca, self.key)

    def pods(self, role: str = "") -> list[Any]:
        """The Pods of the release that aren't ending."""
        selector = f"app.kubernetes.io/component={role}" if role else "app.kubernetes.io/instance=cairn"
        return [pod for pod in self.cluster.items("pods", selector) if "deletionTimestamp" not in pod["metadata"]]

    def answers(self, role: str, port: int, path: str, token: str) -> set[int]:
        """The statuses with which the Pods of a role answer a token. Needs a cluster that the test has started."""
        clients = [Client((pod["status"]["podIP"], port), "cairn-router.default.svc", self.ca, token) for pod in self.pods(role)]
        return {client.get(path, {"authorization": f"Bearer {token}"}).status for client in clients}

    def administers_index(self, token: str) -> bool:
        """Whether an index node takes a token for that of an operator. Needs a cluster that the test has started."""
        # The certificate is for the Pods' names, so the command runs in a Pod.
        script = f'cd /var/lib/cairn; echo "$0" > tried; {CAIRN} members --cluster-token-file tried >&2 && echo yes'
        return bool(self.cluster.execute("cairn-index-0", "/bin/sh", "-c", script, token, check=False))

    def await_response(self, what: str) -> None:
        """Waits until a request to the Service succeeds."""
        client, body = self.connect(), {"model": MODEL, "prompt": "x", "max_tokens": 1}
        wait_until(what, lambda: client.post("/v1/completions", body, timeout=10).status == 200, pause=0.2, ignore=UNREACHABLE)

    def survive_mistake(self) -> None:
        """Upgrades to a configuration with which no router starts, and replaces the routers of the revision before."""
        old = set(self.routers())
        self.cluster.run("helm", "upgrade", "cairn", CHART, "--reset-then-reuse-values", "--set-string", "router.config=acces_log = true")

        def has_crashed() -> bool:
            pods = [pod for pod in self.cluster.items("pods", "app.kubernetes.io/component=router") if pod["metadata"]["name"] not in old]
            return any(container["restartCount"] for pod in pods for container in pod["status"].get("containerStatuses", []))

        wait_until("the new router to fail", has_crashed, pause=0.5)
        self.cluster.kubectl("delete", "pods", *old, "--grace-period=0", "--force")
        wait_until("routers of the old revision", lambda: len(set(self.routers()) - old) == 2, pause=0.5)
        self.await_response("the old revision to serve")

    def documented(self, page: str, part: str, directory: pathlib.Path = ROOT, pool: str = "POOL", pod: str = "POD") -> str:
        """Runs the block of commands in docs/`page` that contains `part`, and returns its output."""
        blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.S)
        [block] = [block.replace(" serving ", " default ").replace(" POOL ", f" {pool} ") for block in blocks if part in block]
        block = block.replace(" POD ", f" {pod} ")
        with tempfile.TemporaryDirectory() as programs:
            os.symlink(cairn_binary(), f"{programs}/cairn")
            stand_in = f'kubectl() {{ "{sys.executable}" "{ROOT}/tests/kube/kubectl.py" "$@"; }}\n' if self.cluster.starts else ""
            script = f'PATH="{programs}:$PATH"; cd "{directory}"\n{stand_in}{block}'
            return str(self.cluster.run("bash", "-euo", "pipefail", "-c", script))


def is_ready(pod: Any) -> bool:
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in pod["status"].get("conditions", []))


def serves(pod: Any) -> bool:
    return is_ready(pod) and "deletionTimestamp" not in pod["metadata"]
