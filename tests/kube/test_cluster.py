"""Installs the Helm chart on a Kubernetes cluster beside simulated engines, and checks it in use, during upgrades and after faults.

tests/kube/kubernetes.py says which cluster. Takes about four minutes."""

import hashlib
import json
import re
import socket
import urllib.error
import urllib.request

import client as plain
import network
import pytest
from gateway import Envoy
from kubernetes import Cluster
from release import CAIRN, CHART, EXAMPLE, MODEL, UNREACHABLE, Release, is_ready, serves
from streams import Client, Streams
from testkit import ROOT, wait_until

STREAMS = 50
COST = "controller.kubernetes.io/pod-deletion-cost"
OPEN_REQUEST_COST = 2_000
# Values that create optional objects.
OPTIONAL = [
    ["credentials.certManager.enabled=true"],
    ["credentials.certManager.enabled=true", "credentials.certManager.issuerRef.name=ours", "credentials.certManager.issuerRef.kind=ClusterIssuer"],
    ["monitoring.serviceMonitor=true", "monitoring.alertRules=true", "monitoring.dashboard=true", "monitoring.labels.release=prometheus"],
    ["router.autoscaling.enabled=true", "index.priorityClass.create=true"],
    ["tier.enabled=true", "tier.memoryMiB=1024", "podLabels.team=ml", "podAnnotations.a=b", "env[0].name=A", "fullnameOverride=kv", f"image.digest=sha256:{'0' * 64}"],
    ["picker.enabled=true", "networkPolicy.enabled=false", "picker.pool.create=true", "picker.pool.matchLabels.app=vllm"],
    ["agent.kind=Deployment", "engines.namespaces={*}", "agent.hostPath="],
    ["agent.hostPath=/var/lib/cairn", "credentials.existingSecret=ours", "index.storage.className=fast", "router.service.type=LoadBalancer"],
]

POOL = """
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata: {name: engines}
spec:
  selector: {matchLabels: {pool: engines}}
  targetPorts: [{number: 8000}, {number: 8001}]
  endpointPickerRef: {name: epp, port: {number: 9002}, failureMode: FailOpen}
---
apiVersion: llm-d.ai/v1alpha2
kind: InferenceObjective
metadata: {name: interactive}
spec: {poolRef: {name: engines}, priority: 10}
"""
CRASHING = """
apiVersion: v1
kind: Pod
metadata: {name: crashing, labels: {llm-d.ai/inference-serving: "true"}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: engine, image: IMAGE, args: [engine, --config, /missing]}]
"""


@pytest.fixture(scope="class")
def installed(request):
    """Installs the chart once for all tests, and checks that it can be uninstalled."""
    failed = request.session.testsfailed
    with Cluster() as cluster:
        print(f"logs: {cluster.dir}")
        TestChart.cluster = cluster
        TestChart.client = TestChart().install()
        yield
        cluster.has_failed = request.session.testsfailed > failed
        TestChart().uninstall()


@pytest.mark.usefixtures("installed")
class TestChart(Release):
    def install(self):
        """The installation succeeds without engines, and finds them when they start."""
        self.start_engines(0)
        # The policy that protects the engines of the example.
        self.cluster.apply(EXAMPLE.read_text().split("\n---\n")[-1])
        self.helm("install", CHART, *self.values(), "--set", "engines.deletionCost=true,agent.config=kubernetes.deletion_cost_interval_s = 1")
        client = self.connect()
        assert wait_until("the Service", lambda: client.get("/readyz").status, ignore=UNREACHABLE) == 503
        self.start_engines(4)
        self.follow("after the installation", 4)
        members = self.status()["members"]
        assert sorted(member["role"] for member in members) == ["follower", "follower", "leader"], members
        for router in self.cluster.items("pods", "app.kubernetes.io/component=router") if self.cluster.starts else ():
            direct = Client((router["status"]["podIP"], 8443), client.name, client.ca, self.key)
            wait_until("each router to have an engine", lambda direct=direct: direct.get("/readyz").status == 200)
        self.await_response("an engine")
        return client

    def define_kinds(self):
        kinds = self.cluster.kubectl("get", "customresourcedefinitions", "-o", "name")
        for definition in (ROOT / "tests" / "kube" / "crds.yaml").read_text().split("\n---\n"):
            name = re.search(r"metadata: {name: ([\w.-]*)", definition)[1]
            if name not in kinds:
                self.cluster.apply(definition)
                self.cluster.kubectl("wait", "--for=condition=Established", f"customresourcedefinition/{name}", "--timeout=60s")

    def test_console(self):
        """The console takes the token that the documentation names."""
        token = self.documented("kubernetes.md", "{.data.operator-token}").strip()
        assert self.client.get("/cairn/console").status == 200
        for sent, expected in ((token, 200), (self.key, 401)):
            assert self.client.get("/cairn/status", {"x-cairn-operator": sent}).status == expected

    def test_tokens(self):
        """Only the operators' token admits an operator, Prometheus' token reads all metrics, and commands in the Pods need no option."""
        if not self.cluster.starts:
            pytest.skip("this machine must reach the Pods")
        tokens = self.credentials()
        for kind in ("agent", "router", "metrics", "operator"):
            token, is_operator = tokens[f"{kind}-token"], kind == "operator"
            assert self.answers("router", 8443, "/cairn/status", token) == {200 if is_operator else 401}, kind
            assert self.administers_index(token) == is_operator, kind
        for role, port in (("index", 7401), ("router", 8444), ("agent", 7402)):
            assert self.answers(role, port, "/metrics", tokens["metrics-token"]) == {200}, role
            pod = self.pods(role)[0]["metadata"]["name"]
            report = self.cluster.execute(pod, CAIRN, "doctor", "--config", f"/etc/cairn/{role}.toml", check=False)
            print(report, flush=True)
            assert report and not re.search("401|wrong token|token is missing|doesn't admit", report), report
        assert "The fleet is serving" in self.cluster.execute("cairn-index-0", CAIRN, "status")

    def test_notes(self):
        """The notes say who can use the engines, and which Pods are engines."""
        def notes(*values):
            return self.cluster.run("helm", "install", "other", CHART, "--dry-run=client", "--set", "router.open=true", *values).split("NOTES:")[1]

        assert re.search("llm-d.ai/role.*WARNING: Every Pod of the cluster can use.*networkPolicy.clients", notes(), re.S)
        assert "Every Pod" not in notes("--set", "networkPolicy.clients[0].podSelector.matchLabels.app=chat")

    def test_request(self):
        """The second of two equal requests finds its prompt in an engine's cache, and `cairn explain` says so."""
        body = {"model": MODEL, "prompt": "A cairn is a pile of stones that marks a path. " * 20, "max_tokens": 8}
        cached, blocks = [], self.blocks()
        for _ in range(2):
            response = self.client.post("/v1/completions", body)
            answer = json.loads(response.read())
            assert response.status == 200, answer
            cached.append(answer["usage"]["prompt_tokens_details"]["cached_tokens"])
            wait_until("the engine's events to reach the index", lambda: self.blocks() > blocks, pause=0.5)
        assert cached[0] == 0 and cached[1] > 100, cached
        # Each router explains the requests that it served itself.
        explained = [self.cluster.execute(router, CAIRN, "explain", "--last", check=False) for router in self.routers()]
        explained = [text for text in explained if re.search(rf"http://\S+ +{cached[1]} ", text)]
        assert explained, "no router explains the request with cached tokens"
        print(f"  {cached[1]} cached tokens\n{explained[0]}", flush=True)

    def test_survey(self):
        """A survey in a Pod finds all engines through the API server, and reads them."""
        if not self.cluster.starts:
            pytest.skip("an image of Cairn has no program to unset the agent's node")
        agent = self.cluster.items("pods", "app.kubernetes.io/component=agent")[0]["metadata"]["name"]
        options = "--kubernetes --namespace default --engine-api-key-file /etc/cairn-credentials/engine-api-key --duration 3s --json"

        def reads_all():
            command = ["/usr/bin/env", "CAIRN_NODE_NAME=", CAIRN, "survey", *options.split()]
            report = json.loads(self.cluster.execute(agent, *command, check=False))
            print(f"  {report}", flush=True)
            return ([pool["workers"] for pool in report["pools"]], report["problems"]) == ([4], [])

        wait_until("a survey of all engines", reads_all)

    def test_network(self):
        """The NetworkPolicies admit all connections between the Pods, and engines admit only hosts that have their key."""
        if not self.cluster.starts:
            pytest.skip("an image of Cairn has no program to list connections")
        assert self.client.post("/v1/completions", {"model": MODEL, "prompt": "x", "max_tokens": 1}).status == 200
        pods = {pod["metadata"]["name"]: pod for pod in self.cluster.items("pods") if is_ready(pod)}
        tables = {name: self.cluster.execute(name, "/bin/cat", "/proc/net/tcp", "/proc/net/tcp6", check=False) for name in pods}
        policies = self.cluster.items("networkpolicies")
        found = network.connections(pods, tables)
        ports = {connection.port for connection in found}
        assert {7400, 8000, 5557} <= ports, f"the Pods use only the ports {ports}"
        for connection in found:
            assert network.admits(policies, pods[connection.client], pods[connection.server], connection.port), connection
        engine, index = (next(pod for name, pod in pods.items() if name.startswith(start)) for start in ("engine-", "cairn-index-"))
        assert not network.admits(policies, engine, index, 7400), "any Pod can connect to the index nodes"
        print(f"  {len(found)} connections to the ports {sorted(ports)} are admitted", flush=True)

        host = engine["status"]["podIP"]
        with socket.create_connection((host, 5557), 10) as events:
            assert events.recv(1) == b"", "a host without the engine's key can read its events"
        for path, expected in (("/health", 200), ("/metrics", 401), ("/v1/models", 401)):
            assert status(f"http://{host}:8000{path}") == expected, path

    def test_scale_in(self):
        """A scale-in removes the engine whose cache isn't in use, although Kubernetes alone would keep it. That engine drains."""
        if not self.cluster.starts:
            pytest.skip("this machine must reach the engines' Pods")
        pods = self.cluster.items("pods", "app=vllm")
        nodes = [pod["spec"]["nodeName"] for pod in pods]
        # Without costs, a ReplicaSet removes a Pod that shares its node with others.
        idle, *busy = sorted(pods, key=lambda pod: nodes.count(pod["spec"]["nodeName"]))
        body = {"model": MODEL, "prompt": "Stones mark the path across the hills. " * 100, "max_tokens": 1}

        def is_cheapest():
            for pod in busy:
                assert plain.post(f"{url_of(pod)}/v1/completions", body, {"authorization": f"Bearer {self.key}"}).status == 200
            now = {pod["metadata"]["name"]: pod["metadata"].get("annotations", {}) for pod in self.cluster.items("pods", "app=vllm")}
            cost, *others = (int(now[pod["metadata"]["name"]].get(COST, 0)) for pod in (idle, *busy))
            # The cost of an open request may be gone before Kubernetes chooses. That of cache hits lasts for minutes.
            return min(others) - OPEN_REQUEST_COST > 2 * cost + OPEN_REQUEST_COST

        wait_until("the deletion costs", is_cheapest, pause=0.2)
        self.cluster.kubectl("scale", "deployment/engine", "--replicas=3")
        assert wait_until("an engine to drain", self.draining, pause=0.2) == {url_of(idle)}
        self.cluster.kubectl("scale", "deployment/engine", "--replicas=4")

    def test_label(self):
        """The documented label takes one Pod out of service, and its removal puts the Pod back."""
        pod = next(pod for pod in self.cluster.items("pods", "app=vllm") if serves(pod) and url_of(pod) in self.workers())
        url, name = url_of(pod), pod["metadata"]["name"]
        incarnation = self.workers()[url]["incarnation"]
        self.documented("kubernetes.md", "cairn/drain=true", pod=name)
        wait_until("the Pod to drain", lambda: url in self.draining(), pause=0.2)
        self.documented("kubernetes.md", "cairn/drain-", pod=name)
        wait_until("the Pod to serve again", lambda: url not in self.draining(), pause=0.2)
        assert self.workers()[url]["incarnation"] == incarnation

    def test_transfer_domains(self):
        """With the chart's rights, agents give each engine the domain in its node's label."""
        if not self.cluster.starts:
            pytest.skip("the test doesn't label the nodes of an existing cluster")
        for node in self.cluster.items("nodes"):
            name = node["metadata"]["name"]
            self.cluster.kubectl("label", "node", name, f"topology.kubernetes.io/zone=zone-of-{name}")
        self.upgrade("engines.transferDomainNodeLabel=topology.kubernetes.io/zone")

        def have_domains():
            expected = {url_of(pod): f"zone-of-{pod['spec']['nodeName']}" for pod in self.cluster.items("pods", "app=vllm") if serves(pod)}
            return expected and expected.items() <= {url: each["transfer_domain"] for url, each in self.workers().items()}.items()

        wait_until("the domains", have_domains, pause=0.5)

    def test_objects(self):
        """The API server accepts all optional objects of the chart."""
        self.define_kinds()
        for values in OPTIONAL:
            sets = [word for value in ("router.open=true", *values) for word in ("--set", value)]
            rendered = self.cluster.run("helm", "template", "other", CHART, "--kube-version", "1.34", *sets)
            self.cluster.kubectl("apply", "--dry-run=server", "--validate=strict", "-f", "-", text=rendered)
        self.cluster.kubectl("apply", "--dry-run=server", "--validate=strict", "-f", str(EXAMPLE), "-n", "default")
        # The strictest Pod security level allows the Pods.
        level = "pod-security.kubernetes.io/warn"
        self.cluster.kubectl("label", "namespace", "default", f"{level}=restricted", "--overwrite")
        rendered = self.cluster.run("helm", "template", "other", CHART, "--kube-version", "1.34", "--set", "tier.enabled=true,router.open=true")
        self.cluster.kubectl("apply", "--dry-run=server", "--warnings-as-errors", "-f", "-", text=rendered)
        self.cluster.kubectl("label", "namespace", "default", f"{level}-")
        print(f"  {len(OPTIONAL)} sets of optional objects are valid", flush=True)

    def test_schema(self):
        """The chart's schema allows every field that the API server knows."""
        known = json.loads(self.cluster.kubectl("get", "--raw", "/openapi/v3/api/v1"))["components"]["schemas"]
        ours = json.loads((ROOT / CHART / "values.schema.json").read_text())["definitions"]
        kinds = {"PodSpec": ours["pod"], "Volume": ours["volumes"]["items"], "VolumeMount": ours["volumeMounts"]["items"],
                 "EnvVarSource": ours["env"]["items"]["properties"]["valueFrom"]}
        for kind, schema in kinds.items():
            assert not known[f"io.k8s.api.core.v1.{kind}"]["properties"].keys() - set(schema["propertyNames"]["enum"]), kind

    def test_scaling(self):
        """Autoscaling takes over the routers. Index nodes join when there are more, and must be removed from the cluster before there are fewer."""
        def replicas(kind):
            return self.cluster.kubectl("get", kind, "-o", "jsonpath={.spec.replicas}")

        self.upgrade("router.autoscaling.enabled=true", "index.replicas=5")
        assert replicas("deployment/cairn-router") == "2", "the autoscaler begins with fewer routers than there were"
        assert len(self.status()["members"]) == 5, self.status()["members"]
        self.cluster.run("helm", "upgrade", "cairn", CHART, "--reset-then-reuse-values", "--set", "index.replicas=3", check=False)
        assert replicas("statefulset/cairn-index") == "5", "the chart stops index nodes that are still members"
        for number in ("5", "4"):
            self.cluster.execute("cairn-index-0", CAIRN, "members", "remove", number)
        self.upgrade("router.autoscaling.enabled=false", "index.replicas=3", "index.membersRemoved=true")
        assert len(self.status()["members"]) == 3, self.status()["members"]

    def test_upgrades(self):
        """Upgrades, a rollback and a drained node cut no stream."""
        with Streams(self.client, MODEL, STREAMS) as streams:
            print("helm upgrade with another image", flush=True)
            # On an existing cluster there is only one image, so another setting of the index nodes stands for it.
            other = "image.tag=0.1.1" if self.cluster.starts else "index.config=lease_ms = 11000"
            self.upgrade(other)
            streams.check("upgrade of the image")
            print("helm upgrade with other values", flush=True)
            self.upgrade("router.config=max_connections = 4096", "engines.port=http")
            streams.check("upgrade of the values")
            print("helm rollback", flush=True)
            self.helm("rollback", "1")
            streams.check("rollback")
            node = self.cluster.items("pods", "app.kubernetes.io/component=router")[0]["spec"]["nodeName"]
            print(f"kubectl drain {node}", flush=True)
            self.cluster.kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout", "300s")
            streams.check("drained node")
            self.cluster.kubectl("uncordon", node)
        assert not streams.failures, streams.failures[:5]

    def test_mistake(self):
        """A mistake in the configuration doesn't reach the routers of the revision before."""
        self.survive_mistake()
        self.helm("rollback")

    def test_lost_index(self):
        """All index nodes killed at once keep every acknowledged change, and requests succeed meanwhile."""
        for number in range(8):
            body = {"model": MODEL, "prompt": f"{number} stones mark the path. " * 40, "max_tokens": 1}
            assert self.client.post("/v1/completions", body).status == 200
        known = [0, 0]

        def is_complete():
            known.append(self.blocks())
            return known[-1] > 100 and known[-1] == known[-2] == known[-3]

        wait_until("the engines' events to reach the index", is_complete, pause=1)
        before = self.workers()
        self.cluster.kubectl("delete", "pods", "-l", "app.kubernetes.io/component=index", "--grace-period=0", "--force")
        response = self.client.post("/v1/completions", {"model": MODEL, "prompt": "x", "max_tokens": 1})
        assert response.status == 200, response.read()
        self.cluster.kubectl("rollout", "status", "statefulset/cairn-index", "--timeout=120s")
        after = self.workers()
        assert after.keys() == before.keys(), f"before: {before}\nafter: {after}"
        for url, worker in after.items():
            # An agent whose changes were lost would have to begin a new incarnation.
            for field in ("incarnation", "blocks"):
                assert worker[field] == before[url][field], f"before: {before[url]}\nafter: {worker}"
            assert worker["seq"] >= before[url]["seq"], f"before: {before[url]}\nafter: {worker}"
        print(f"  {len(after)} workers with the same blocks", flush=True)

    def test_engines(self):
        """Workers follow the engine Pods, and terminating Pods finish their streams."""
        with Streams(self.client, MODEL, STREAMS) as streams:
            self.cluster.kubectl("scale", "deployment/engine", "--replicas=8")
            self.follow("scaled to 8", 8)
            self.cluster.kubectl("scale", "deployment/engine", "--replicas=2")
            self.follow("scaled to 2", 2)
            assert self.draining(), "the workers of terminating Pods were removed, or drained only when their Pods had ended"
        assert not streams.failures, streams.failures[:5]
        print(f"  no request of {streams.complete} failed", flush=True)
        self.cluster.apply(self.manifest(CRASHING))
        restarts = ("get", "pod", "crashing", "-o", "jsonpath={.status.containerStatuses[0].restartCount}")
        wait_until("the Pod to crash", lambda: self.cluster.kubectl(*restarts) not in ("", "0"), pause=0.5)
        self.follow("with a crashing Pod", 2)
        pod = next(pod["metadata"]["name"] for pod in self.cluster.items("pods", "app=vllm") if "deletionTimestamp" not in pod["metadata"])
        self.cluster.kubectl("label", "pod", pod, "llm-d.ai/inference-serving=no", "--overwrite")
        self.follow("one Pod relabelled", 1)
        self.cluster.kubectl("label", "pod", pod, "llm-d.ai/inference-serving=true", "--overwrite")
        self.follow("the label restored", 2)

    def pick(self, folder):
        """The documented commands point the pool to the routers and back. They pick for an Envoy, and know the pool's objectives."""
        def reference():
            return json.loads(self.cluster.kubectl("get", "inferencepool/engines", "-o", "json"))["spec"]["endpointPickerRef"]

        self.documented("gateways.md", '"name": "cairn-picker"', folder, pool="engines")
        picker = reference()
        host, port = self.cluster.address(picker["name"])
        assert (port, "FailClose") == (picker["port"]["number"], picker["failureMode"])
        envoy = Envoy(folder, [f"{host}:{port}"], [])
        try:
            def send(**headers):
                body = {"model": MODEL, "prompt": "x", "max_tokens": 1}
                return plain.post(f"{envoy.urls['header']}/v1/completions", body, {"authorization": f"Bearer {self.key}", **headers})

            wait_until("a response through the gateway", lambda: send().status == 200)
            wait_until("the objective", lambda: b"one of: interactive" in send(**{"x-cairn-class": "other"}).body)
        finally:
            envoy.stop()
        self.documented("gateways.md", "$(cat picker-before.json)", folder, pool="engines")
        assert (reference()["name"], reference()["failureMode"]) == ("epp", "FailOpen")

    def test_inference_pool(self, tmp_path):
        """Workers follow an InferencePool, routers stay in the Service when it is empty, and only the named clients reach them."""
        self.define_kinds()
        self.cluster.apply(POOL)
        engine = next(pod for pod in self.cluster.items("pods", "app=vllm") if serves(pod))
        name = engine["metadata"]["name"]
        self.cluster.kubectl("label", "pod", name, "pool=engines")
        self.cluster.kubectl("annotate", "pod", name, "llm-d.ai/active-ports=8000")
        self.upgrade("engines.inferencePools={engines}", "networkPolicy.clients[0].podSelector.matchLabels.app=chat",
                     "picker.enabled=true", "picker.tls=security", "networkPolicy.gateways[0].podSelector.matchLabels.app=gateway")
        self.cluster.kubectl("rollout", "status", "daemonset/cairn-agent", "--timeout=120s")
        wait_until("the pool's Pod", lambda: set(self.workers()) == {f"http://{engine['status']['podIP']}:8000"}, pause=0.5)

        policies, router = self.cluster.items("networkpolicies"), self.cluster.items("pods", "app.kubernetes.io/component=router")[0]
        assert network.admits(policies, {"metadata": {"labels": {"app": "chat"}}}, router, 8443)
        assert not network.admits(policies, engine, router, 8443)
        assert network.admits(policies, {"metadata": {"labels": {"app": "gateway"}}}, router, 9002)
        assert not network.admits(policies, {"metadata": {"labels": {"app": "chat"}}}, router, 9002)
        if self.cluster.starts:
            self.pick(tmp_path)

        self.cluster.kubectl("label", "pod", name, "pool-")
        wait_until("a fleet at zero", lambda: not self.workers(), pause=0.5)
        if self.cluster.starts:
            wait_until("a router without engines", lambda: self.client.get("/readyz").status == 503)
            probe = router["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"]
            assert self.client.get(probe).status == 200
            agent = self.cluster.items("pods", "app.kubernetes.io/component=agent")[0]["metadata"]["name"]
            doctor = (CAIRN, "doctor", "--config", "/etc/cairn/agent.toml", "--json")
            advice = "no Pod matches `pool=engines` in namespace default"
            wait_until("doctor to name the selector", lambda: advice in self.cluster.execute(agent, *doctor, check=False), pause=0.5)

    def test_fleet(self, tmp_path):
        """Edits of tenants replace no Pod, and an invalid one doesn't stop the next Pod. Afterwards, the routers serve only tenants."""
        if not self.cluster.starts:
            pytest.skip("this machine must reach the routers' Pods")
        old, new = "1" * 64, "2" * 64

        def edit(keys, rest=""):
            entries = "".join(f'key-{key[0]} = "sha256:{hashlib.sha256(key.encode()).hexdigest()}"\n' for key in keys)
            (tmp_path / "fleet.toml").write_text(f'[[tenant]]\nname = "a"\n[tenant.keys]\n{entries}{rest}')
            self.helm("upgrade", CHART, "--reset-then-reuse-values", "--set-file", f"router.fleet={tmp_path}/fleet.toml")
            self.documented("kubernetes.md", "cairn/refreshed")

        def admit(key):
            return {status != 401 for status in self.answers("router", 8443, "/v1/models", key)}

        def pods():
            return {pod["metadata"]["name"]: (pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"]) for pod in self.pods()}

        before, secret = pods(), self.credentials()
        edit([old, new])
        wait_until("the first tenant", lambda: admit(old) == admit(new) == {True} and admit(self.key) == {False}, pause=0.5)
        edit([new], "[queue]\ntarget_tft_ms = 1\n")
        wait_until("a revocation in an invalid edit", lambda: admit(old) == {False}, pause=0.5)
        assert (pods(), self.credentials(), admit(new)) == (before, secret, {True})

        self.cluster.kubectl("delete", "pod", self.routers()[0], "--grace-period=0", "--force")
        [router] = wait_until("the next router", lambda: set(self.routers()) - before.keys(), pause=0.5)
        assert (admit(new), admit(old), admit(self.key)) == ({True}, {False}, {False})
        assert "target_tft_ms" in self.cluster.execute(router, CAIRN, "doctor", "--config", "/etc/cairn/router.toml", check=False)

    def uninstall(self):
        self.helm("uninstall")
        left = self.cluster.kubectl("get", "deploy,sts,ds,svc,pdb,cm,secret,sa,netpol,role,rolebinding", "-l", "app.kubernetes.io/name=cairn", "-o", "name")
        assert not left, left
        self.cluster.kubectl("delete", "deployment/engine", "configmap/engine", "secret/engine", "networkpolicy/vllm", "pod/crashing",
                             "--ignore-not-found", "--wait=false")
        self.cluster.kubectl("delete", "inferencepool/engines", "inferenceobjective/interactive", check=False)


def url_of(pod):
    return f"http://{pod['status']['podIP']}:8000"


def status(url):
    """HTTP status of a request without a key."""
    try:
        return urllib.request.urlopen(url, timeout=10).status
    except urllib.error.HTTPError as error:
        return error.code
