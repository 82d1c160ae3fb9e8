"""Which tokens the chart gives to whom, also on the way from one shared token to separate ones. Files stand in for Helm's lookups."""

import base64
import itertools
import json
import re
import shutil
import tomllib

import pytest
import yaml
from test_chart import CHART, template

pytestmark = pytest.mark.part("deploy")

SHARED = "1" * 48
ROLES = ("index", "router", "agent", "tier")
KINDS = ("cluster", "agent", "router", "operator", "metrics")
# The Secret of 0.11.0, without its certificate.
OLD_SECRET = {"metadata": {}, "data": {"token": base64.b64encode(SHARED.encode()).decode()}}


class Revision:
    """The rendered chart, in a cluster that has `secret` and `pods`."""

    def __init__(self, chart, *values, secret=None, pods=()):
        (chart / "secret.json").write_text(json.dumps(secret or {}))
        (chart / "pods.json").write_text(json.dumps({"items": pods}))
        done = template("tier.enabled=true,tier.passwordSecret=tier,monitoring.serviceMonitor=true", *values, chart=chart)
        assert done.returncode == 0, done.stderr
        objects = [each for each in yaml.safe_load_all(done.stdout) if each]
        self.chart = chart
        self.secret = next((each for each in objects if each["kind"] == "Secret"), secret)
        self.data = {key: base64.b64decode(value).decode() for key, value in self.secret["data"].items()}
        pods = [each["spec"]["template"] for each in objects if "template" in each.get("spec", {})]
        self.pods = {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod for pod in pods}
        [monitor] = [each for each in objects if each["kind"] == "ServiceMonitor"]
        self.scraped_with = self.data[monitor["spec"]["endpoints"][0]["authorization"]["credentials"]["key"]]

    def upgrade(self, *values, pods=None):
        return Revision(self.chart, *values, secret=self.secret, pods=list(self.pods.values()) if pods is None else pods)

    def mounted(self, role):
        """The keys of the Secret that a Pod needs, or gets if they exist, by their paths. Leaves out the certificate."""
        [volume] = [volume for volume in self.pods[role]["spec"]["volumes"] if volume["name"] == "credentials"]
        sources = [source["secret"] for source in volume["projected"]["sources"] if source["secret"]["name"] != "tier"]
        items = [item for source in sources for item in source["items"] if item["key"] in self.data or not source.get("optional")]
        return {f"/etc/cairn-credentials/{item['path']}": item["key"] for item in items if "." not in item["key"]}

    def tokens(self, role):
        """The lines of each token file in a role's configuration."""
        security = tomllib.loads(self.pods[role]["metadata"]["annotations"]["cairn/config"])["security"]
        paths = {kind: security.get(f"{kind}_token_file") for kind in KINDS}
        return {kind: self.data[self.mounted(role)[path]].split() for kind, path in paths.items() if path}

    def calls_to_index(self):
        """The kind of each caller, and the token that it sends."""
        callers = {"cluster": self.tokens("index"), "router": self.tokens("router"), "agent": self.tokens("agent")}
        return {kind: (tokens.get(kind) or tokens["cluster"])[0] for kind, tokens in callers.items()}

    def admits(self, kind, token):
        tokens = self.tokens("index")
        return token in tokens["cluster"] + tokens.get(kind, [])


@pytest.fixture(scope="module")
def chart(tmp_path_factory):
    copy = shutil.copytree(CHART, tmp_path_factory.mktemp("tokens") / "cairn")
    for file in (copy / "templates/_tokens.tpl", copy / "templates/credentials.yaml"):
        text = re.sub(r'lookup "v1" "Secret" \S+ \(.*?\)', '.Files.Get "secret.json" | fromJson', file.read_text())
        file.write_text(re.sub(r'lookup "v1" "Pod" \S+ ""', '.root.Files.Get "pods.json" | fromJson', text))
    return copy


@pytest.fixture(scope="module")
def steps(chart):
    """One token, as in 0.11.0, and the three upgrades from there."""
    shared = Revision(chart, "credentials.existingSecret=mine", secret=OLD_SECRET)
    both = shared.upgrade()
    separate = both.upgrade("credentials.tokens=separate")
    return shared, both, separate, separate.upgrade()


def test_each_role_gets_only_its_tokens(chart):
    installed = Revision(chart)
    assert {role: set(installed.mounted(role).values()) for role in ROLES} == {
        "index": {f"{kind}-token" for kind in KINDS},
        "router": {"router-token", "operator-token", "metrics-token", "tenant-secret"},
        "agent": {"agent-token", "metrics-token"},
        "tier": {"metrics-token"},
    }
    assert installed.scraped_with == installed.data["metrics-token"]
    assert len(set(installed.data.values())) == len(installed.data)

    upgraded = installed.upgrade()
    assert (upgraded.secret, upgraded.pods) == (installed.secret, installed.pods)
    own = installed.upgrade("credentials.existingSecret=cairn-credentials,credentials.tokens=separate")
    assert (own.pods, own.scraped_with) == (installed.pods, installed.scraped_with)


def test_existing_secret_needs_only_its_token(steps):
    shared = steps[0]
    assert [shared.tokens(role) for role in ROLES] == [{"cluster": [SHARED]}] * 4 and shared.scraped_with == SHARED
    assert [set(shared.mounted(role).values()) for role in ROLES] == [{"token"}] * 4


def test_commands_name_files_that_their_pods_have(steps):
    for step, role in itertools.product(steps, ROLES):
        variables = step.pods[role]["spec"]["containers"][0].get("env", [])
        assert {each["value"] for each in variables if each["name"].endswith("TOKEN_FILE")} <= step.mounted(role).keys()


def test_pods_of_successive_steps_accept_each_other(steps):
    for before, after in itertools.pairwise(steps):
        for caller, node in itertools.product((before, after), repeat=2):
            assert all(node.admits(kind, token) for kind, token in caller.calls_to_index().items())
        # The Secret changes before the Pods do.
        assert all(set(before.mounted(role).values()) <= after.data.keys() for role in ROLES)
        for role in ROLES:
            tokens = before.tokens(role)
            assert after.scraped_with in tokens.get("cluster", []) + tokens.get("metrics", [])
    for step in steps:
        tokens = [token for lines in step.tokens("index").values() for token in lines]
        assert len(set(tokens)) == len(tokens), "an index node doesn't start if two of its files share a token"


def test_shared_token_ends_and_no_gpu_node_learns_its_successor(steps):
    _, both, separate, last = steps
    assert not any(SHARED in value for value in last.data.values()) and last.pods == separate.pods
    assert all(both.data[key] == value for key, value in last.data.items() if key != "cluster-token")
    for step, role in itertools.product(steps, ("agent", "tier")):
        known = "".join(step.data[key] for key in step.mounted(role).values())
        assert not [kind for kind in ("cluster", "operator", "router") if last.data[f"{kind}-token"] in known]

    # Helm leaves a key in the Secret if somebody else has written it too.
    secret = last.secret | {"data": last.secret["data"] | OLD_SECRET["data"]}
    assert Revision(last.chart, secret=secret).secret == last.secret


def test_no_step_is_taken_early(steps):
    shared, both, separate, _ = steps
    assert shared.upgrade("credentials.tokens=separate").pods == both.pods
    late = both.upgrade("credentials.tokens=separate", pods=[*both.pods.values(), shared.pods["index"]])
    for held in (both.upgrade(), late):
        assert (held.secret, held.pods) == (both.secret, both.pods)
    assert separate.upgrade(pods=[*separate.pods.values(), both.pods["agent"]]).secret == separate.secret


def test_ending_pods_and_those_of_others_hold_no_step_back(steps):
    _, both, separate, last = steps
    router = both.pods["router"]["metadata"]
    others = [
        {"metadata": router | {"deletionTimestamp": "2027-01-01T00:00:00Z"}},
        {"metadata": router, "status": {"phase": "Failed"}},
        {"metadata": router | {"labels": router["labels"] | {"app.kubernetes.io/instance": "other"}}},
        {"metadata": {}},
    ]
    assert separate.upgrade(pods=[*separate.pods.values(), *others]).secret == last.secret
