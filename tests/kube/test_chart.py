"""Checks the Helm chart without a cluster: lint, the schema with good and bad values, and the rendered configuration files.

Needs helm: in PATH, or in the directory KUBE_BIN."""

import base64
import re
import shutil
import subprocess
import textwrap
import tomllib

import pytest
import yaml
from testkit import ROOT, run, tool

pytestmark = pytest.mark.part("deploy")

CHART = ROOT / "deploy" / "helm" / "cairn"

PICKER = ["picker.enabled=true", "networkPolicy.gateways[0].podSelector.matchLabels.app=gateway"]
# Values, and what the rendered objects must contain.
GOOD = [
    ([], ["kind: StatefulSet", "kind: DaemonSet", "replicas: 3", "kind: NetworkPolicy", "memory: 402Mi", "resources: [pods], verbs: [list, watch]}"]),
    (["index.replicas=1"], ["replicas: 1", "replicas: 2"]),
    (["fleet.workers=1000"], ["replicas: 6", "memory: 2230Mi"]),
    (["fleet.workers=1000", "fleet.tokenizers=3"], ["memory: 3014Mi"]),
    (["fleet.workers=1000", "router.replicas=4"], ["replicas: 4"]),
    (["fleet.workers=2000", "router.autoscaling.enabled=true"], ["minReplicas: 10"]),
    (["fleet.workers=1000", "fleet.blocksPerWorker=100000"], ["cpu: 1000m\n              memory: 2814Mi"]),
    (["index.priorityClass.create=true"], ["priorityClassName: cairn-index.serving", "kind: PriorityClass", "value: 1000000\n"]),
    (["fullnameOverride=kv"], ["name: kv-router", 'cluster = "kv"', "kv-index-0.kv-index.serving.svc"]),
    ([f"image.digest=sha256:{'a' * 64}", "image.tag=v1"], [f"image: cairn:v1@sha256:{'a' * 64}"]),
    (["engines.port=8200-8207\\,http"], ['port = "8200-8207,http"']),
    (["engines.inferencePools={a,ml/b,ml/c}"], ['inference_pools = ["serving/a","ml/b","ml/c"]', 'resourceNames: ["b","c"]', "namespace: ml"]),
    (["networkPolicy.clients[0].ipBlock.cidr=10.0.0.0/8"], ['- ports:\n        - {port: 8444}\n    - from: [{"ipBlock":{"cidr":"10.0.0.0/8"}}]']),
    (PICKER, ["name: cairn-picker", 'picker.tls = "self-signed"', '{"app":"gateway"}}}]\n      ports:\n        - {port: 9002}']),
    ([*PICKER, "engines.inferencePools={ml/a,ml/b}"], ['picker.inference_pools = ["ml/a","ml/b"]', "name: serving-cairn-router\n  namespace: ml"]),
    (
        [*PICKER, "engines.inferencePools={a,ml/b,ml/c}"],
        ['verbs: [list]}\n  - {apiGroups: [inference.networking.k8s.io], resources: [inferencepools], resourceNames: ["b","c"]'],
    ),
    ([*PICKER, "picker.pool.create=true", "picker.pool.matchLabels.app=vllm"], ["kind: InferencePool", 'kubernetes.inference_pools = ["serving/cairn"]']),
    (["router.autoscaling.enabled=true"], ["kind: HorizontalPodAutoscaler"]),
    (["agent.kind=Deployment"], ['id = "cairn-agent"', "type: Recreate"]),
    (["engines.namespaces={*}"], ["kind: ClusterRole", 'namespaces = ["*"]']),
    (["engines.namespaces={ml,serving}"], ["name: serving-cairn-agent\n  namespace: ml", "name: cairn-agent\n  namespace: serving", 'namespaces = ["ml","serving"]']),
    (["engines.deletionCost=true"], ["kubernetes.deletion_cost = true", "resources: [pods], verbs: [list, watch, patch]}"]),
    (["engines.transferDomainNodeLabel=a.io/zone"], ['transfer_domain_node_label = "a.io/zone"', "resources: [nodes], verbs: [get]}"]),
    (["engines.port=8200"], ['port = "8200"']),
    (["ipv6=true"], [f'listen = "[::]:{port}"' for port in (7400, 7401, 8443, 8444, 7402)]),
    (["engines.apiKeySecret=mine"], ['engine_api_key_file = "/etc/cairn-credentials/engine-api-key"', "path: engine-api-key"]),
    (["credentials.existingSecret=mine"], ["name: mine"]),
    (["credentials.certManager.enabled=true"], ["kind: Issuer", "secretName: cairn-tls"]),
    (["credentials.certManager.enabled=true", "credentials.existingSecret=mine"], ["name: mine", "kind: Certificate", "name: cairn-tls"]),
    (["credentials.certManager.enabled=true", "credentials.certManager.issuerRef.name=ours"], ['issuerRef: {"name":"ours"}']),
    (["directory.sizeGiB=512"], ['path = "/kv"', "size_gib = 512", "mountPath: /kv", '{path: "/dev/shm/cairn-tier"', "add: [DAC_OVERRIDE]"]),
    (["directory.sizeGiB=10240", "directory.user=2000"], ["user = 2000", "add: [DAC_OVERRIDE, CHOWN]", "memory: 741Mi"]),
    (["directory.sizeGiB=1", "directory.claim=kv", "agent.kind=Deployment"], ['{claimName: "kv"}', 'reach = "pool"']),
    (["tier.enabled=true"], ["limits: {memory: 16640Mi}", "internalTrafficPolicy: Local", "path: tier-password", "name: cairn-tier-siblings"]),
    (["tier.enabled=true", "tier.memoryMiB=1024", "tier.passwordSecret=mine"], ["limits: {memory: 1280Mi}", "name: mine"]),
    (["tier.enabled=true", "monitoring.serviceMonitor=true"], ["name: cairn-tier-metrics"]),
    (["monitoring.serviceMonitor=true", "monitoring.labels.release=prom"], ["kind: ServiceMonitor", "release: prom"]),
    (["router.pod.priorityClassName=high"], ["priorityClassName: high"]),
    (
        ["router.volumes[0].name=tenants", "router.volumes[0].secret.secretName=mine", "router.volumeMounts[0].name=tenants", "router.volumeMounts[0].mountPath=/etc/tenants"],
        ["secretName: mine", "mountPath: /etc/tenants"],
    ),
    (["index.resources.requests.memory=5Gi"], ["memory: 5Gi"]),
]
# Values that must be rejected, and a word of the message.
BAD = [
    ("index.replicas=2", "replicas"),
    ("router.replicas=none", "replicas"),
    ("engines.selectors={}", "selectors"),
    ("engines.port=70000", "port"),
    ("engines.transferDomainNodeLabel=zone=a", "transferDomainNodeLabel"),
    ("agent.kind=Pod", "kind"),
    ("agent.hostPath=data", "hostPath"),
    ("tier.memoryMiB=16Gi", "memoryMiB"),
    ("routers.replicas=3", "routers"),
    ("index.storage.size=big", "size"),
    ("monitoring.labels.a=1", "labels"),
    ("router.volumeMounts[0].name=tenants", "mountPath"),
    ("router.pod.volumes[0].name=tenants", "volumes"),
    ("router.config=[security]", "security.NAME = VALUE"),
    ("agent.config=[ metrics ]", "metrics.NAME = VALUE"),
    ("directory.sizeGiB=1,agent.kind=Deployment", "DaemonSet"),
    ("directory.path=/", "path"),
    ("directory.claim=/kv", "claim"),
    ("tier.chunks=512", "chunks"),
    ("image.digest=abc", "digest"),
    ("fullnameOverride=Cairn", "fullnameOverride"),
    ("env[0].value=x", "name"),
    ("podLabels.app\\.kubernetes\\.io/name=mine", "selects its Pods"),
    ("router.podAnnotations.cairn/config=x", "router.config"),
    ("engines.inferencePools={a/b/c}", "inferencePools"),
    ("networkPolicy.clients[0].pods=all", "clients"),
    ("networkPolicy.gateways[0].podSelector.app=gateway", "matchLabels"),
    ("picker.enabled=true", "networkPolicy.gateways"),
    ("picker.pool.create=true", "matchLabels"),
    ("router.fleets=x", "fleets"),
    ("router.fleet.queue=x", "fleet"),
    ('router.fleet=[queue],router.config=follow = "cluster"', "no effect"),
    ('router.fleet=[queue],router.config=fleet_file = "/mine"', "no effect"),
    ("credentials.tokens=seperate", "tokens"),
    ("credentials.sharedToken=none", "sharedToken"),
    ("router.pod.nodeSelecter.gpu=no", "nodeSelecter"),
    ("index.resources.request.cpu=1", "request"),
    ("agent.resources.limits.memroy=1Gi", "memroy"),
    ("tier.volumes[0].name=a,tier.volumes[0].secrets.secretName=a", "secrets"),
    ("router.volumeMounts[0].name=a,router.volumeMounts[0].mountPath=/a,router.volumeMounts[0].readonly=true", "readonly"),
    ("env[0].name=A,env[0].valueFrom.secretRef.name=a", "secretRef"),
    ("networkPolicy.clients[0].podSelector.matchLabel.app=chat", "matchLabel"),
    ("networkPolicy.clients[0].ipBlock.cird=10.0.0.0/8", "cird"),
]


def template(*values, show=(), release="cairn", chart=CHART, access="router.open=true", options=()):
    values = (access, *values) if access else values
    command = [tool("helm"), "template", release, str(chart), "--namespace", "serving", "--kube-version", "1.34", *options]
    command += [word for value in values for word in ("--set", value)] + [word for file in show for word in ("--show-only", file)]
    return subprocess.run(command, capture_output=True, text=True)


def files(text):
    """The configuration files in the annotations of rendered Pods, by name."""
    found = re.findall(r"^        cairn/config: \|\s*\n((?: {10}.*\n|\s*\n)+)(?s:.*?)path: (\w+\.toml)", text, re.M)
    return {name: tomllib.loads(textwrap.dedent(body)) for body, name in found}


def test_lint():
    run("helm", "lint", "--strict", "--quiet", "--set", "router.open=true", CHART)


@pytest.mark.parametrize(("values", "parts"), GOOD)
def test_good_values_are_rendered(values, parts):
    done = template(*values)
    assert done.returncode == 0, done.stderr
    assert not [part for part in parts if part not in done.stdout]


@pytest.mark.parametrize(("value", "word"), BAD)
def test_bad_values_are_rejected(value, word):
    done = template(value)
    assert done.returncode != 0 and word in done.stderr


@pytest.mark.parametrize(
    ("access", "is_rendered"),
    [
        ("", False),
        ("router.config=# [[tenant]]\naccess_log = true", False),
        ("networkPolicy.clients[0].ipBlock.cidr=10.0.0.0/8", False),
        ('router.config=pass_through_url = "http://a"', False),
        ("router.config=pass_through_checks_keys = true", True),
        ("engines.apiKeySecret=mine", True),
        ('router.config=[[tenant]]\nname = "a"', True),
        ('router.config=tenants_file = "/a"', True),
        ('router.fleet=[[tenant]]\nname = "a"', True),
        ('router.fleet=# [[tenant]]\n[[pool]]\nname = "m"', False),
        ("router.fleet=open = true", False),
        ('router.config=security.tls_client_ca_file = "/a"', True),
    ],
)
def test_routers_are_open_only_on_request(access, is_rendered):
    done = template(access=access)
    assert (done.returncode == 0, "router.open=true" in done.stderr) == (is_rendered, not is_rendered), done.stderr
    assert "open = true" not in done.stdout


@pytest.mark.parametrize("user", [0, 2000])
def test_directory_on_a_claim_is_restricted(user):
    """Pod security `restricted`, as far as a directory changes the Pod."""
    rendered = template("directory.sizeGiB=512", "directory.claim=kv", f"directory.user={user}", show=["templates/agent.yaml"]).stdout
    pod = yaml.safe_load(rendered)["spec"]["template"]["spec"]
    context = pod["securityContext"] | pod["containers"][0]["securityContext"]
    assert (context["runAsNonRoot"], context["runAsUser"], context["capabilities"]) == (True, user or 65532, {"drop": ["ALL"]})
    kinds = {kind for volume in pod["volumes"] for kind in volume}
    assert kinds <= {"name", "emptyDir", "downwardAPI", "projected", "secret", "persistentVolumeClaim"}


def test_configuration_files():
    configs = files(template().stdout)
    assert [member["id"] for member in configs["index.toml"]["initial_members"]] == [1, 2, 3]
    assert configs["agent.toml"]["kubernetes"]["namespaces"] == ["serving"]
    assert len(configs["router.toml"]["index"]) == 3
    assert "tier.toml" not in configs and "picker" not in configs["router.toml"]
    tier = files(template("tier.enabled=true", "tier.config=lease_ms = 5000").stdout)["tier.toml"]
    assert (tier["memory_mib"], tier["lease_ms"], tier["siblings"]) == (16384, 5000, ["cairn-tier-siblings.serving.svc:6380"])
    # Each agent reports the blocks in the tier of its node, if there is one agent per node.
    for kind, urls in [("DaemonSet", ["redis://cairn-tier.serving.svc:6380"]), ("Deployment", [])]:
        agent = template("tier.enabled=true", f"agent.kind={kind}", "agent.config=[kubernetes.engine]\nkind = \"vllm\"").stdout
        agent = files(agent)["agent.toml"]
        assert [store["url"] for store in agent.get("store", [])] == urls
        assert agent["kubernetes"]["engine"] == {"kind": "vllm"}
    with_peers = template("engines.peerFetch=true", "agent.config=[kubernetes.engine]\nkind = \"vllm\"").stdout
    assert files(with_peers)["agent.toml"]["kubernetes"]["peer_port"] == 5710
    assert "peer_port" not in configs["agent.toml"]["kubernetes"]
    # Settings of the user are plain ones and tables. They can extend the chart's tables.
    user = 'policy = "prefix"\nsecurity.tls_client_ca_file = "/ca"\n[[pool]]\nname = "m"'
    router = files(template(f"router.config={user}").stdout)["router.toml"]
    assert (router["policy"], router["pool"]) == ("prefix", [{"name": "m"}])
    assert {"tls_client_ca_file", "router_token_file"} <= router["security"].keys()


def test_fleet_changes_only_its_config_map(tmp_path):
    def rendered(fleet):
        (tmp_path / "fleet.toml").write_bytes(fleet.encode())
        text = template("credentials.existingSecret=mine", options=["--set-file", f"router.fleet={tmp_path}/fleet.toml"]).stdout
        objects = {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(text) if each}
        assert objects.pop(("ConfigMap", "cairn-fleet"))["data"] == {"fleet.toml": fleet}
        return objects

    empty = rendered("")
    for fleet in ('[[tenant]]\nname = "a"\n', '  [queue]\r\n\t# <é> {{ .Values }} \\ "\n---\n\n', "[[tenant"):
        assert rendered(fleet) == empty
    pod = empty["Deployment", "cairn-router"]["spec"]["template"]
    assert {"name": "cairn-fleet", "configMap": {"name": "cairn-fleet"}} in pod["spec"]["volumes"]
    assert {"name": "cairn-fleet", "mountPath": "/etc/cairn-fleet"} in pod["spec"]["containers"][0]["volumeMounts"]
    assert tomllib.loads(pod["metadata"]["annotations"]["cairn/config"])["fleet_file"] == "/etc/cairn-fleet/fleet.toml"


def test_setting_that_the_chart_has_too_fails_before_any_pod():
    assert "the chart sets listen" in template('router.config=access_log = true\n listen="0.0.0.0:9000"').stderr
    assert "the chart sets data_dir" in template('agent.config=data_dir = "/a"').stderr
    assert template('router.config=[picker]\nlisten = "127.0.0.1:9002"').returncode == 0


def test_files_that_the_user_names_replace_the_charts():
    """TOML allows each setting only once."""
    own = 'operator_token_file = "/o"\nsecurity.metrics_token_file = "/m"\ntenant_secret_file = "/s"'
    configs = files(template(f"router.config={own}", 'index.config=security.agent_token_file = "/a"').stdout)
    router = configs["router.toml"]
    assert (router["security"]["metrics_token_file"], router["tenant_secret_file"]) == ("/m", "/s")
    assert "operator_token_file" not in router["security"] and configs["index.toml"]["security"]["agent_token_file"] == "/a"
    assert "fleet_file" not in files(template('router.config=follow = "cluster"').stdout)["router.toml"]


def test_pod_fields_and_long_names():
    # A field of `pod` replaces the chart's.
    pod = template("router.pod.securityContext.runAsNonRoot=true", "router.pod.terminationGracePeriodSeconds=5", show=["templates/router.yaml"]).stdout
    assert "runAsUser" not in pod and re.findall("terminationGracePeriodSeconds: (.*)", pod) == ["5"], pod
    # Releases with long names have objects of their own, and names that the alert CairnTargetDown recognises.
    names = [re.search("name: (.*)-index\n", template(release="a" * 49 + end, show=["templates/index.yaml"]).stdout)[1] for end in "xy"]
    assert names[0] != names[1] and all(len(name) <= 40 and "cairn" in name for name in names), names


@pytest.mark.parametrize("role", ["index", "router"])
def test_pods_prefer_other_hosts_and_zones(role):
    def rendered(*values):
        return template(*values, show=[f"templates/{role}.yaml"]).stdout

    pod = rendered()
    assert sorted(re.findall("topologyKey: (.*)", pod)) == ["kubernetes.io/hostname", "topology.kubernetes.io/zone"]
    # A node without zone would lose the score of a second spread constraint too.
    assert re.findall("whenUnsatisfiable: (.*)", pod) == ["ScheduleAnyway"] and "requiredDuring" not in pod
    own = rendered(f"{role}.pod.topologySpreadConstraints[0].topologyKey=rack", f"{role}.pod.affinity.nodeAffinity.a=b")
    assert re.findall("topologyKey: (.*)", own) == ["rack"]


def test_default_needs_no_rights_in_the_cluster():
    assert "ClusterRole" not in template().stdout


def test_values_of_a_role_go_before_those_for_all():
    def values(prefix, value):
        return [f"{prefix}podLabels.team={value}", f"{prefix}podAnnotations.note={value}", f"{prefix}env[0].name=MINE", f"{prefix}env[0].value={value}"]

    for role, value in (("router", "own"), ("index", "all"), ("agent", "all"), ("tier", "all")):
        text = template("tier.enabled=true", *values("", "all"), *values("router.", "own"), show=[f"templates/{role}.yaml"]).stdout
        assert re.findall(r"(?:team|note|name: MINE\s+value): (.*)", text) == [value] * 3, text


def test_as_a_subchart(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts" / "cairn")
    dependency = "{name: cairn, version: '*', condition: cairn.enabled}"
    (tmp_path / "Chart.yaml").write_text(f"apiVersion: v2\nname: platform\nversion: 1.0.0\ndependencies: [{dependency}]\n")
    for enabled in (True, False):
        done = template(f"cairn.enabled={str(enabled).lower()}", "global.region=eu", release="ml", chart=tmp_path, access="cairn.router.open=true")
        assert done.returncode == 0 and ("name: ml-cairn-router" in done.stdout) == enabled, done.stderr


def test_nothing_is_generated_with_secrets_of_the_user():
    values = ("credentials.existingSecret=mine", "tier.enabled=true", "tier.passwordSecret=mine")
    first = template(*values).stdout
    assert first == template(*values).stdout and "kind: StatefulSet" in first and "kind: Secret" not in first


def test_generated_secrets_need_no_quotes_and_kept_ones_stay_valid(tmp_path):
    kept = ["a" * 48, "a" * 47 + "1", f"'{'a' * 48}'", f"{'a1' * 24}\n{'b2' * 24}"]
    arguments = ["(dict).absent"] * 200 + [f'"{base64.b64encode(text.encode()).decode()}"' for text in kept]
    (tmp_path / "templates").mkdir()
    shutil.copy(CHART / "templates/_secrets.tpl", tmp_path / "templates")
    (tmp_path / "Chart.yaml").write_text("apiVersion: v2\nname: secrets\nversion: 1.0.0\n")
    lines = [f'- "{{{{ include "cairn.generatedSecret" {argument} }}}}"' for argument in arguments]
    (tmp_path / "templates/list.yaml").write_text("\n".join(["data:", *lines]))
    texts = [base64.b64decode(each).decode() for each in yaml.safe_load(template(chart=tmp_path).stdout)["data"]]
    assert all(re.fullmatch("[A-Za-z0-9]{47}[0-9]", text) for text in texts[:200]) and len(set(texts[:200])) == 200
    assert texts[200:] == [kept[2], *kept[1:]]


def test_default_selectors_are_those_of_the_agent():
    source = (ROOT / "crates/agent/src/config/kubernetes.rs").read_text()
    defaults = re.findall('"(.*)"', re.search(r"selectors: vec!\[(.*?)\]", source, re.S)[1])
    assert files(template().stdout)["agent.toml"]["kubernetes"]["selectors"] == defaults


def test_all_instructions_replace_fail_open():
    """llm-d's pools have `FailOpen`, and a merge patch keeps what it doesn't name."""
    for path in (ROOT / "docs" / "gateways.md", CHART / "templates" / "NOTES.txt"):
        references = [line for line in path.read_text().splitlines() if "endpointPickerRef" in line and "9002" in line]
        assert references and all("FailClose" in line for line in references), references
