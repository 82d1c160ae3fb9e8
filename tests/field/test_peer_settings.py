"""The one setting that turns on peer fetch, and what agents register for it."""

import json
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import client
from engine_commands import documented, words
from mock_engine import MockEngine, Reply, vllm_metrics
from testbed import Testbed
from testkit import HANG_SECONDS, cairn_binary, wait_until


def config_of(flag: str) -> Any:
    name, value = words(flag)
    assert name == "--kv-transfer-config"
    return json.loads(value)


def manual_config(kv_role: str, host: str, port: int) -> Any:
    """The manual's configuration for peer fetch, at another address. An empty `kv_role` stands for aggregated engines."""
    page = "disaggregation.md" if kv_role else "engines.md"
    [command] = (each for each in documented() if each.place == page and "p2p" in str(each) and kv_role in str(each))
    config = json.loads(command.value("--kv-transfer-config"))
    tier = config["kv_connector_extra_config"].get("connectors", [config])[-1]
    tier["kv_connector_extra_config"]["secondary_tiers"][0] |= {"host": host, "port": port}
    return config


def test_generated_files_name_each_engines_address_and_flag(tmp_path: Path) -> None:
    folder = tmp_path / "cluster"

    def config(*arguments: str) -> str:
        command = [cairn_binary(), "config", *arguments, "--dir", folder]
        return subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=True).stderr

    summary = config("generate", "--peer-fetch", "gpu-1", "--engine", "http://127.0.0.1:8000,http://127.0.0.1:8001")
    assert config_of(summary.splitlines()[-1]) == manual_config("", "gpu-1", 5710)
    config("add-host", "gpu-2")
    text = (folder / "hosts/gpu-2/agent.toml").read_text()
    assert [engine["peer_address"] for engine in tomllib.loads(text)["engine"]] == ["gpu-2:5710", "gpu-2:5810"]
    flags = [line.partition(": ")[2] for line in text.splitlines() if line.startswith("# Start the engine")]
    assert [config_of(flag) for flag in flags] == [manual_config("", "gpu-2", port) for port in (5710, 5810)]


def test_up_names_the_flags_of_each_role(tmp_path: Path) -> None:
    engines = {role: MockEngine("m", routes={"/metrics": vllm_metrics()}) for role in ("prefill", "decode")}
    options = [word for role, engine in engines.items() for word in ("--engine", engine.url, "--role", role)]
    small = ["--port", "0", "--routers", "1", "--index-nodes", "1", "--json", "--data", str(tmp_path / "up")]
    with subprocess.Popen(
        [cairn_binary(), "up", *options, *small, "--peer-fetch"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as up:
        assert up.stdout and up.stdout.readline()
        up.terminate()
        notes = up.communicate(timeout=HANG_SECONDS)[1]
    for (role, engine), port in zip(engines.items(), (5710, 5810), strict=True):
        [flag] = (line.partition(": ")[2] for line in notes.splitlines() if line.startswith(f"  {engine.url}: "))
        assert config_of(flag) == manual_config({"prefill": "kv_producer", "decode": "kv_consumer"}[role], "127.0.0.1", port)
    agent = tomllib.loads((tmp_path / "up/config/agent-1.toml").read_text())
    assert [engine["peer_address"] for engine in agent["engine"]] == ["127.0.0.1:5710", "127.0.0.1:5810"]


def test_metrics_show_unequal_chunks_and_a_missing_tier(today: Testbed) -> None:
    def engine(chunk_blocks: int, *tiers: str) -> MockEngine:
        # As in vLLM 0.36, only the CPU cache's sample has the size of a chunk.
        samples = [(chunk_blocks, "0:primary"), *(("", tier) for tier in tiers)]
        info = "".join(
            f'vllm:kv_offload_config_info{{cpu_blocks_per_chunk="{size}",engine="0",tier="{tier}"}} 1.0\n' for size, tier in samples
        )
        usual = vllm_metrics()
        return MockEngine(
            "m", routes={"/metrics": lambda request: Reply(200, f"{usual(request).body}{info}", {"content-type": "text/plain"})}
        )

    engines = [engine(1, "1:p2p"), engine(8, "1:fs", "2:p2p"), engine(4, "1:fs")]
    index = today.index()
    today.agent(index, [{"url": each.url, "events": "off", "peer_address": f"*:{port}"} for port, each in enumerate(engines, 1)])
    router = today.router_of(index, engines)

    def problems() -> dict[str, str]:
        findings = client.get(router.url + "/cairn/status").json()["findings"]
        return {each["check"]: each["problem"] for each in findings if each["check"].startswith("peer")}

    wait_until("both findings", lambda: len(problems()) == 2)
    assert "chunks of 16 tokens" in problems()["peer_chunks"] and "of 128" in problems()["peer_chunks"]
    assert engines[2].url in problems()["peer_tier"]
