"""Engines are replaced and removed under load, with the hook of the example, and with one that only waits."""

import re
import textwrap
import time

import pytest
from conversations import Conversations
from kubernetes import Cluster
from release import ENGINES, MODEL, Release
from testkit import ROOT, tool, wait_until

# Engines compute 5,000 tokens a second and cache 64,000. The conversations of 52 users take 80 % of eight such caches.
TIMING = """custom = { step_base_s = 0.02, prefill_token_s = 2e-4, prefill_pair_s = 2e-9, decode_sequence_s = 6e-6, \
decode_context_s = 5.2e-8, host_load_base_s = 0.001, host_load_token_s = 6.6e-6, transfer_base_s = 0.003, transfer_token_s = 3.3e-6 }
    [cache]
    gpu_blocks = 4001"""
# Conversations last 40 s here, so they get 60 s to move.
MOVE_SECONDS = 60


def engines(hands_over):
    """Eight engines, with the hook of the example if they hand their conversations over. A new one starts every ten seconds."""
    example = (ROOT / "deploy/helm/examples/vllm.yaml").read_text()
    hook = re.search(r"^ {12}preStop:\n(?: {14}.*\n)+", example, re.M)[0].replace("+ 300", f"+ {MOVE_SECONDS}")
    hook = hook.replace("- sh\n", "- /bin/sh\n")
    rollout = "replicas: 8\n  minReadySeconds: 10\n  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}"
    text = re.sub(r"^ {12}preStop: .*\n", lambda plain: hook if hands_over else plain[0], ENGINES, flags=re.M)
    text = text.replace("speed = 0.1", TIMING)
    return text.replace("replicas: 4", rollout).replace("Seconds: 60", f"Seconds: {2 * MOVE_SECONDS}")


def play(hands_over):
    """For a rolling update and a scale-in: the later turns, those that missed their cache, and the failures."""
    release, results = Release(), {}
    with Cluster() as release.cluster:
        cluster = release.cluster
        if not cluster.starts:
            pytest.skip("this test leaves its objects behind, so it needs a cluster that it starts")
        cluster.apply(release.manifest(engines(hands_over)))
        release.helm("install", str(ROOT / "deploy/helm/cairn"), *release.values())
        release.follow("the start", 8)
        release.await_response("the start")
        client = release.connect()
        with Conversations(lambda body: client.post("/v1/completions", body, 200), MODEL, 52, 3_900, 20, 1.5) as load:
            wait_until("a steady load", lambda: len(load.done) > 1_000, pause=1)
            for name, command, left in [("update", ("rollout", "restart"), 8), ("scale-in", ("scale", "--replicas=6"), 6)]:
                start = time.monotonic()
                cluster.kubectl(*command, "deployment/engine")
                cluster.kubectl("rollout", "status", "deployment/engine", "--timeout=400s")
                wait_until("the old Pods to end", lambda n=left: len(cluster.items("pods", "app=vllm")) == n, 300, pause=2)
                # Both hooks are watched for the same time.
                time.sleep(max(10, start + {"update": 130, "scale-in": 75}[name] - time.monotonic()))
                results[name] = load.since(start)
        assert [event["message"] for event in cluster.items("events") if event["reason"] == "FailedPreStopHook"] == []
    return results


@pytest.mark.soak
def test_rolling_update_and_scale_in_keep_requests_and_caches():
    tool("curl")
    today = play(hands_over=True)
    print("with hand-overs:", textwrap.shorten(str(today), 2_000), flush=True)
    plain = play(hands_over=False)
    print("without:", textwrap.shorten(str(plain), 2_000))
    assert [failure for _, _, failures in today.values() for failure in failures] == []
    # After the scale-in, the conversations are larger than the caches, so some miss in any case.
    assert 3 * sum(missed for _, missed, _ in today.values()) <= sum(missed for _, missed, _ in plain.values())
