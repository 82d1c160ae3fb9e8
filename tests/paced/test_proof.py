"""`cairn bench live --engine` on paced vLLM without its development mode, against the real vllm-router."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import client
import pytest
from paced_engines import ROUTERS, Deployment, Engine, other_router
from testkit import Port, cairn_binary

pytestmark = [pytest.mark.soak, pytest.mark.part("paced-routers")]

# Slower than a GPU, so that the engines' limit needs little CPU time.
COSTS = {"step_base_s": 0.04, "prefill_token_s": 2e-4, "prefill_pair_s": 2.6e-9, "decode_sequence_s": 4e-5, "decode_context_s": 1e-7}
STEP_TOKENS = 2048
SLOS = ["--slo-ttft=3s", "--slo-tpot=100ms"]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    other_router("vllm-router")
    with ExitStack() as processes:
        yield processes


def start_engines(stack: ExitStack, folder: Path, count: int, *, for_rival: bool) -> list[str]:
    """Starts engines with the flags of docs/proof.md, or with only those that Cairn needs."""
    engines = []
    for number in range(count):
        arguments, environment = [], {"VLLM_SERVER_DEV_MODE": "0"}
        if for_rival:
            live, replay = Port(), Port()
            stack.callback(live.release)
            stack.callback(replay.release)
            # As on engines that have run for a while, a new router can't get the first events.
            events = {"enable_kv_cache_events": True, "publisher": "zmq", "topic": f"kv-{number}", "buffer_steps": 20}
            events |= {"endpoint": f"tcp://*:{live.number}", "replay_endpoint": f"tcp://*:{replay.number}"}
            arguments = ["--enable-scale-out", "--prefix-caching-hash-algo=sha256_cbor", f"--kv-events-config={json.dumps(events)}"]
            environment["VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES"] = "0"
        deployment = Deployment(
            COSTS,
            100_000,
            max_batched_tokens=STEP_TOKENS,
            block_size=64,
            max_model_len=32_768,
            arguments=arguments,
            environment=environment,
        )
        engines.append(Engine("vllm", deployment, f"engine-{number}", folder))
        stack.callback(engines[-1].stop)
    for engine in engines:
        engine.wait()
        assert client.get(f"{engine.url}/server_info").status == 404
    return [engine.url for engine in engines]


def prove(urls: list[str], folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    command = [str(cairn_binary()), "bench", "live", *(f"--engine={url}" for url in urls), "--load=synthetic:system-prompts", *SLOS]
    command += ["--compare=vllm-router", f"--compare-venv={ROUTERS}", f"--output={folder / 'proof'}", "--json", *options]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    print(ended.stderr, ended.stdout)
    return ended


def test_proof_measures_predicts_and_plays_each_router(stack: ExitStack, tmp_path: Path) -> None:
    urls = start_engines(stack, tmp_path, 2, for_rival=True)
    ended = prove(urls, tmp_path, "--duration=40s", "--max-output-tokens=40", "--time-limit=7m", f"--html={tmp_path / 'proof.html'}")
    assert ended.returncode == 0
    report = json.loads(ended.stdout)

    conditions = report["conditions"]
    assert (conditions["step_tokens"], conditions["block_size"]) == (STEP_TOKENS, 64)
    assert conditions["timing"]["step_base_s"] == pytest.approx(COSTS["step_base_s"], rel=0.25)
    assert conditions["timing"]["prefill_token_s"] == pytest.approx(COSTS["prefill_token_s"], rel=0.25)

    kv, rival, plain = report["routers"]
    assert rival["router"].startswith("vllm-router/kv_aware") and rival["version"] == "vllm-router 0.2.0"
    assert not [doubt for doubt in report["doubts"] if "repeated prompts" in doubt or "through" in doubt]
    # A run that found the blocks of an earlier run would begin with a hit.
    for name in ("run-1-cairn-kv", "run-2-vllm-router", "run-3-cairn-least-tokens"):
        requests = [json.loads(line) for line in (tmp_path / "proof" / f"{name}.jsonl").read_text().splitlines()]
        assert len(requests) == conditions["requests"] and requests[0]["cached_tokens"] == 0
    assert min(kv["measured"]["hit"], rival["measured"]["hit"]) > plain["measured"]["hit"]
    for router in (kv, plain):
        assert router["measured"]["hit"] == pytest.approx(router["predicted"]["hit"], abs=0.1)
    assert "vllm-router/kv_aware" in (tmp_path / "proof.html").read_text()


def test_rival_without_its_engine_flags_is_rejected(stack: ExitStack, tmp_path: Path) -> None:
    ended = prove(start_engines(stack, tmp_path, 2, for_rival=False), tmp_path)
    error = ended.stderr.split("error: ")[-1]
    assert ended.returncode == 1 and error.startswith("vllm-router/kv_aware")
    assert "--enable-scale-out" in error and "sha256_cbor" in error and "VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES=0" in error
    assert not (tmp_path / "proof").exists()
