"""The chart with a directory of KV files on a claim, in a namespace that enforces the Pod security level `restricted`."""

import json

import pytest
from kubernetes import Cluster
from release import CHART, ENGINES, MODEL, Release
from testkit import wait_until

USER = 2000
CLAIM = """---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: kv}
spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 2Gi}}}
"""
CHANGES = {
    "replicas: 4": "replicas: 2",
    "speed = 0.1": f'speed = 0.0\n    [cache]\n    directory = "/kv/{MODEL}/v1"',
    'inference-serving: "true"': 'inference-serving: "true", cairn/revision: v1',
    "runAsUser: 65532,": f"runAsUser: {USER}, fsGroup: {USER}, seccompProfile: {{type: RuntimeDefault}},",
    "image: IMAGE": "image: IMAGE\n          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}",
    "volumeMounts:": "volumeMounts:\n            - {name: kv, mountPath: /kv}",
    "volumes:": "volumes:\n        - {name: kv, persistentVolumeClaim: {claimName: kv}}",
}


def engines():
    text = ENGINES
    for old, new in CHANGES.items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    return text + CLAIM


@pytest.mark.soak
def test_agents_without_root_keep_a_directory_on_a_claim():
    release = Release()
    with Cluster() as release.cluster:
        cluster = release.cluster
        if not cluster.starts:
            pytest.skip("this test leaves its objects behind, so it needs a cluster that it starts")
        cluster.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        cluster.apply(release.manifest(engines()))
        release.helm("install", CHART, *release.values(), "--set", f"directory.sizeGiB=1,directory.claim=kv,directory.user={USER}")
        release.follow("the start", 2)
        release.await_response("the start")
        body = {"model": MODEL, "prompt": [5 + number % 97 for number in range(1_033)], "max_tokens": 1}
        response = release.connect().post("/v1/completions", body)
        assert response.status == 200, json.loads(response.read())

        def chunks():
            return [store["chunks"] for store in release.status()["stores"]]

        wait_until("one agent reports the prompt's files", lambda: chunks() == [4], pause=1)
        # A sparse file of the engines' user exceeds the size.
        engine = cluster.items("pods", "app=vllm")[0]["metadata"]["name"]
        script = f'cd /kv/{MODEL}/v1/*_r0 && mkdir -p 000/00_g0 && truncate -s 2G "$0"'
        large = f"000/00_g0/{'0' * 64}.bin"
        cluster.execute(engine, "/bin/sh", "-c", script, large)
        wait_until("an agent deletes it", lambda: large not in cluster.execute(engine, "/usr/bin/find", "/kv"), pause=1)
        assert len(chunks()) == 1, "no agent reports a trouble"
