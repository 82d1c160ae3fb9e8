"""Procedures that need a cluster of their own: an upgrade from the released chart, GitOps, and a restore. Each takes a few minutes."""

import hashlib
import json
import os
import pathlib
import secrets
import subprocess

import pytest
from fixtures.releases import RELEASES
from kubernetes import Cluster
from release import CAIRN, CHART, MODEL, Release
from streams import Streams
from testkit import ROOT, tool, wait_until

RELEASED = RELEASES[-1]
# The last release whose Pods shared one token.
ONE_TOKEN = "fcffbd0"
ONE_TOKEN_PROGRAM = pathlib.Path(os.environ.get("CAIRN_RELEASES", "/nonexistent"), f"cairn-{ONE_TOKEN}")


@pytest.fixture
def release(request):
    failed = request.session.testsfailed
    release = Release()
    with Cluster({"one-token": ONE_TOKEN_PROGRAM}) as release.cluster:
        if not release.cluster.starts:
            pytest.skip("these tests leave their objects behind, so they need a cluster that they start")
        release.start_engines(2)
        yield release
        release.cluster.has_failed = request.session.testsfailed > failed


def chart_of(commit, folder):
    archive = subprocess.run([tool("git"), "archive", commit, "deploy"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this copy of the repository lacks the commit {commit}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return f"{folder}/deploy/helm/cairn"


def install_with_one_token(release, folder, *values):
    """With that release's program if it is there. The feature level stays, so that the program can come back."""
    image = "one-token" if ONE_TOKEN_PROGRAM.exists() else release.cluster.image
    own = f"image.repository={image},tier.enabled=true,tier.memoryMiB=64,index.config=feature_level_delay_s = 3600"
    release.helm("install", chart_of(ONE_TOKEN, folder), *release.values(), "--set", own, *values)
    release.follow("one token", 2)
    release.await_response("one token")


def check_no_call_was_rejected(release):
    logs = list((release.cluster.dir / "state/logs").glob("*cairn-index-*"))
    assert logs and not [line for log in logs for line in log.read_text().splitlines() if "rejected a call" in line]


def check_token_is_revoked(release, token):
    wait_until("the index to reject the shared token", lambda: not release.administers_index(token), pause=1)
    tokens = release.credentials()
    for role, port in (("index", 7401), ("router", 8444), ("agent", 7402), ("tier", 7403)):
        wait_until(f"each {role} to reject it", lambda of=(role, port): release.answers(*of, "/metrics", token) == {401}, pause=1)
        assert release.answers(role, port, "/metrics", tokens["metrics-token"]) == {200}, role
    assert [release.answers("router", 8443, "/cairn/status", each) for each in (token, tokens["operator-token"])] == [{401}, {200}]
    release.follow("separate tokens", 2)
    release.await_response("separate tokens")


@pytest.mark.soak
def test_one_token_becomes_separate_ones(release, tmp_path):
    """No index node rejects a call and no stream ends, through the documented steps and rollbacks of them."""
    install_with_one_token(release, tmp_path)
    shared = release.credentials()["token"]
    with Streams(release.connect(), MODEL, 10) as streams:
        release.upgrade(f"image.repository={release.cluster.image}")
        release.helm("rollback")
        streams.check("back at one token")
        release.upgrade(f"image.repository={release.cluster.image}")
        secret = release.credentials()["tenant-secret"]
        assert "The fleet is serving" in release.cluster.execute("cairn-index-0", CAIRN, "status")
        release.upgrade("credentials.tokens=separate")
        release.helm("rollback")
        streams.check("back at both")
        release.documented("kubernetes.md", "--set credentials.tokens=separate")
        check_no_call_was_rejected(release)
        check_token_is_revoked(release, shared)
    assert not streams.failures, streams.failures[:5]

    credentials = release.credentials()
    assert credentials["tenant-secret"] == secret and not any(shared in value for value in credentials.values())
    release.upgrade("credentials.tokens=auto")
    assert release.credentials() == credentials


@pytest.mark.soak
def test_existing_secret_with_one_token(release, tmp_path):
    """It keeps working. The documented steps add the tenants' secret, and separate the tokens."""
    def write(tokens):
        release.cluster.kubectl("patch", "secret", "cairn-credentials", "-p", json.dumps({"stringData": tokens}))

    def admits_tenant():
        return release.answers("router", 8443, "/v1/models", release.key) == {200}

    render = ("helm", "template", "cairn", chart_of(ONE_TOKEN, tmp_path), "--kube-version", "1.34", *release.values())
    release.cluster.apply(release.cluster.run(*render, "--show-only", "templates/credentials.yaml"))
    install_with_one_token(release, tmp_path, "--set", "credentials.existingSecret=cairn-credentials")
    release.upgrade(f"image.repository={release.cluster.image}")
    release.await_response("the new chart")

    digest = hashlib.sha256(release.key.encode()).hexdigest()
    release.upgrade(f'router.fleet=[[tenant]]\nname = "a"\n[tenant.keys]\nall = "sha256:{digest}"')
    doctor = (release.routers()[0], CAIRN, "doctor", "--config", "/etc/cairn/router.toml")
    wait_until("doctor to name the file", lambda: "tenant-secret" in release.cluster.execute(*doctor, check=False), pause=1)
    assert not admits_tenant()
    release.documented("kubernetes.md", "tenant-secret")
    wait_until("the tenant", admits_tenant, pause=0.5)

    old, new = release.credentials()["token"], secrets.token_hex(32)
    write({f"{kind}-token": secrets.token_hex(32) for kind in ("agent", "router", "operator", "metrics")})
    for lines, stage in ((f"{old}\n{new}", "both"), (f"{new}\n{old}", "separate")):
        write({"cluster-token": lines})
        release.upgrade(f"credentials.tokens={stage}")
    write({"cluster-token": new})
    check_no_call_was_rejected(release)
    check_token_is_revoked(release, old)


@pytest.mark.soak
def test_upgrade_from_the_released_chart(release, tmp_path):
    """Its routers survive a first upgrade with a mistake."""
    release.helm("install", chart_of(RELEASED, tmp_path), *release.values())
    release.follow("the released chart", 2)
    release.survive_mistake()
    release.upgrade("router.config=access_log = true")
    release.await_response("the new chart")
    release.helm("rollback", "1")
    release.await_response("the released chart again")


@pytest.mark.soak
def test_rendered_chart_with_backup_and_restore(release, tmp_path):
    """As Argo CD does, this renders the chart and applies it. A second time changes nothing. A restore brings a drain back."""
    cluster = release.cluster
    tool("jq")
    release.documented("kubernetes.md", "templates/credentials.yaml")
    values = (*release.values(), "--set", "credentials.existingSecret=cairn-credentials,credentials.tokens=separate")
    render = ("helm", "template", "cairn", CHART, "--kube-version", "1.34", *values)
    cluster.apply(cluster.run(*render))
    cluster.kubectl("rollout", "status", "deployment/cairn-router", "--timeout=300s")
    release.follow("the rendered chart", 2)
    release.await_response("the rendered chart")
    assert not cluster.kubectl("diff", "-f", "-", text=cluster.run(*render))

    drained, _ = release.workers()
    cluster.execute("cairn-index-0", CAIRN, "drain", drained)
    release.documented("backup.md", "snapshot save - >", tmp_path)
    cluster.execute("cairn-index-0", CAIRN, "drain", drained, "--undo")
    release.documented("backup.md", "cairn-restore", tmp_path)
    cluster.kubectl("rollout", "status", "statefulset/cairn-index", "--timeout=300s")
    wait_until("both workers in the restored index", lambda: len(release.workers()) == 2, pause=0.5)
    assert release.draining() == {drained}
    assert len(release.status()["members"]) == 3
    release.await_response("the restored index")
