"""Tests both front ends of a router with the unmodified load generator aiperf."""

import json
import shutil

from gateway import Envoy
from testkit import ROOT, Role, run

REQUESTS = 60


def test_all_requests_complete(cluster, start, tmp_path, monkeypatch):
    config = (ROOT / "deploy/envoy/router.toml").read_text().replace("http://127.0.0.1:8100", cluster["index"][0])
    (tmp_path / "router.toml").write_text(config.replace(":8090", ":0").replace(":9002", ":0") + "shutdown_delay_ms = 0\n")
    router = start(Role("router", "--config", tmp_path / "router.toml")).ready
    envoy = start(Envoy(tmp_path, [router["picker"]], []))
    # aiperf loads its tokenizer by name from Hugging Face. This local cache provides Cairn's tokenizer without network access.
    hub = tmp_path / "hub/models--cairn--demo"
    shutil.copytree(ROOT / "crates/tokens/assets", hub / "snapshots/0")
    (hub / "snapshots/0/config.json").write_text('{"model_type": "llama"}')
    (hub / "refs").mkdir()
    (hub / "refs/main").write_text("0")
    for name, value in {"HF_HOME": tmp_path, "HF_HUB_OFFLINE": 1, "TRANSFORMERS_OFFLINE": 1}.items():
        monkeypatch.setenv(name, str(value))
    # It uses its URLs in turn.
    arguments = f"""--url {router["http"]} --url {envoy.urls["header"]}
        --model cairn-demo --endpoint-type chat --streaming --tokenizer cairn/demo --concurrency 4
        --request-count {REQUESTS} --prompt-input-tokens-mean 256 --prompt-output-tokens-mean 16 --random-seed 1 --ui-type none"""
    run("aiperf", "profile", *arguments.split(), "--artifact-dir", tmp_path)
    report = json.loads((tmp_path / "profile_export_aiperf.json").read_text())
    assert not report["error_summary"]
    assert report["request_count"]["avg"] == REQUESTS
    assert report["time_to_first_token"]["p50"] > 0
    assert 0 < envoy.stat("cluster.engines.upstream_rq_200") < REQUESTS
