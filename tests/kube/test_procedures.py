"""Procedures that need a cluster of their own: an upgrade from the released chart, GitOps, and a restore. Each takes a few minutes."""

import subprocess

import pytest
from fixtures.releases import RELEASES
from kubernetes import Cluster
from release import CAIRN, CHART, Release
from testkit import ROOT, tool, wait_until

RELEASED = RELEASES[-1]


@pytest.fixture
def release(request):
    failed = request.session.testsfailed
    release = Release()
    with Cluster() as release.cluster:
        if not release.cluster.starts:
            pytest.skip("these tests leave their objects behind, so they need a cluster that they start")
        release.start_engines(2)
        yield release
        release.cluster.has_failed = request.session.testsfailed > failed


@pytest.mark.soak
def test_upgrade_from_the_released_chart(release, tmp_path):
    """Its routers survive a first upgrade with a mistake."""
    archive = subprocess.run([tool("git"), "archive", RELEASED, "deploy"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this copy of the repository lacks the commit {RELEASED}")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive.stdout, check=True)
    release.helm("install", f"{tmp_path}/deploy/helm/cairn", *release.values())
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
    values = (*release.values(), "--set", "credentials.existingSecret=cairn-credentials")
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
