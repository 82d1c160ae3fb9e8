"""Predicted cache hits of hybrid models, judged by the engines' own cache managers. Steps take no time."""

import dataclasses
import json
import random
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import client
import pytest
from conversations import Conversations
from paced_engines import MODEL, Deployment, need_vllm_release
from paced_fleet import Fleet, tokens
from pacing import COSTS, Layer
from testkit import cairn_binary, wait_until

pytestmark = pytest.mark.part("paced-hits")

REQUESTS = 120
# The share of all prompt tokens by which predicted and reported cached tokens may differ.
ERROR_MAX = 0.02
ESTIMATE_ERROR_MAX = 0.05
# Fewer evicted hits would show that a cache is too large for the test.
EVICTED_MIN = 3
# The largest block or chunk of the models.
BLOCK_MAX = 512
MAMBA = [Layer("mamba", 512)] * 3


def model(layers: list[Layer], blocks: int, *arguments: str, batch: int = 2048) -> Deployment:
    size = layers[-1].block_size
    timing = dict.fromkeys(COSTS, 1e-9)
    return Deployment(timing, blocks * size, 4, batch, size, arguments, layers, max_model_len=8192)


def offloading(layers: list[Layer], blocks: int, **settings: int | bool) -> str:
    """The flag for a CPU tier with so many blocks. Each has 32 bytes for each token of the largest."""
    extra = {"cpu_bytes_to_use": blocks * 32 * max(layer.block_size for layer in layers), **settings}
    connector = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra}
    return f"--kv-transfer-config={json.dumps(connector)}"


DEEPSEEK_V4 = [
    *(Layer("sliding_window_mla", size, window) for size, window in ((64, 128), (4, 8), (8, 128))),
    Layer("mla_attention", 256),
]
GEMMA_4 = [Layer("sliding_window", 32, 1024), Layer("full_attention", 16)]
KIMI_K3 = [*MAMBA, Layer("mla_attention", 512)]
GPT_OSS = [Layer("sliding_window", 128, 128), Layer("full_attention", 128)]
QWEN_3_5 = [*MAMBA, Layer("full_attention", 512)]
UNIT = "--prefix-match-unit=128"
MODELS = {
    "deepseek_v4": model(DEEPSEEK_V4, 1_000, batch=512),
    "gemma_4": model(GEMMA_4, 2_000),
    "kimi_k3": model(KIMI_K3, 160, UNIT),
    "kimi_k3_mtp": dataclasses.replace(model(KIMI_K3, 160, UNIT), lookahead_tokens=1),
    "window_cpu": model(GPT_OSS, 120, offloading(GPT_OSS, 400)),
    "window_cpu_chunks": model(GPT_OSS, 120, offloading(GPT_OSS, 400, blocks_per_chunk=4)),
    "mamba_cpu": model(QWEN_3_5, 50, offloading(QWEN_3_5, 200)),
    "deepseek_v4_cpu": model(DEEPSEEK_V4, 520, offloading(DEEPSEEK_V4, 2_000), batch=512),
    "kimi_k3_cpu": model(KIMI_K3, 50, UNIT, offloading(KIMI_K3, 250)),
    "kimi_k3_cpu_described": model(KIMI_K3, 50, UNIT, offloading(KIMI_K3, 250, self_describing_kv_events=True)),
}
DRAFTER_MODELS = {
    "dense": model([Layer("drafter_window", 64, 512), Layer("full_attention", 64)], 400),
    "kimi_k3": model([Layer("drafter_window", 128, 1024), *KIMI_K3], 260),
}
SGLANG_MODELS = {
    "windows": model([Layer("sliding_window", 64, 128), Layer("full_attention", 64)], 400),
    "states": model([Layer("mamba", 64), Layer("full_attention", 64)], 400, "--max-mamba-cache-size=40"),
}


def prompts(earlier: list[tuple[list[int], list[int]]]) -> Iterator[list[int]]:
    """New documents, questions about them, later turns with and without the answer, repetitions, and forks at any place."""
    draw = random.Random(1)
    documents: list[list[int]] = []
    for at in range(REQUESTS):
        kind, new = draw.random(), tokens(at, draw.randint(20, 600))
        if kind < 0.15 or not earlier:
            documents.append(tokens(f"document {at}", draw.randint(1_000, 3_500)))
            yield documents[-1] + new
            continue
        prompt, answer = draw.choice(earlier[-draw.choice((4, 20, REQUESTS)) :])
        if kind < 0.4 or len(prompt) > 6_000:
            yield draw.choice(documents[-5:]) + new
        elif kind < 0.85:
            yield prompt + (answer if kind < 0.7 else []) + new
        else:
            yield prompt if kind < 0.9 else prompt[: draw.randrange(len(prompt))] + new


def predicted(fleet: Fleet, prompt: list[int]) -> tuple[int, int]:
    """Tokens on the GPU and in the CPU tier."""
    candidate = client.post(f"{fleet.url}/cairn/explain", {"model": MODEL, "prompt": prompt}).json()["candidates"][0]
    return candidate["gpu_tokens"], candidate["cpu_tokens"]


def settled(fleet: Fleet, prompt: list[int]) -> tuple[int, int]:
    """The prediction once the view has stopped changing."""
    seen = []

    def is_steady() -> bool:
        seen.append((predicted(fleet, prompt), fleet.get("/cairn/status")["workers"][0]["applied_seq"]))
        return len(seen) >= 4 and len(set(seen[-4:])) == 1

    wait_until("the view is steady", is_steady, pause=0.05)
    return seen[-1][0]


@dataclasses.dataclass
class Outcome:
    """Shares of all prompt tokens, and the worker's state at the end."""

    too_many: float
    too_few: float
    cached: float
    loaded: float
    # Requests that went on from an earlier prompt, and found much less of it cached.
    evicted: int
    claim: str


def compare(kind: str, deployment: Deployment, folder: Path) -> Outcome:
    earlier: list[tuple[list[int], list[int]]] = []
    errors, cached, loaded, evicted = [], 0, 0, 0
    with Fleet(kind, [deployment], folder) as fleet:
        draw = random.Random(2)
        for prompt in prompts(earlier):
            gpu, cpu = settled(fleet, prompt)
            reply = fleet.send(prompt, draw.choice((2, 2, 10, 70)), stream=False)
            evicted += any(reply.cached_tokens + 2 * BLOCK_MAX < len(old) and prompt[: len(old)] == old for old, _ in earlier)
            earlier.append((prompt, reply.output))
            errors.append(gpu + cpu - reply.cached_tokens)
            cached, loaded = cached + reply.cached_tokens, loaded + cpu
            if errors[-1]:
                print(f"request {len(earlier)} of {len(prompt)} tokens: predicted {gpu} + {cpu}, reported {reply.cached_tokens}")
        claim = fleet.get("/cairn/status")["workers"][0]["claim"]
    total = sum(len(prompt) for prompt, _ in earlier)
    too_many, too_few = (sum(max(0, sign * error) for error in errors) for sign in (1, -1))
    print(f"\nOf {total} tokens: {too_many} too many, {too_few} too few, {cached} cached, {loaded} loaded. {evicted} evicted prompts.")
    return Outcome(too_many / total, too_few / total, cached / total, loaded / total, evicted, claim)


def marks_of(name: str) -> list[pytest.MarkDecorator]:
    # Other cases have the layers of these three, and their kind of cache.
    if name in ("deepseek_v4", "kimi_k3", "window_cpu"):
        return [pytest.mark.soak, pytest.mark.full]
    return [] if name == "kimi_k3_cpu" else [pytest.mark.soak]


@pytest.mark.parametrize("name", [pytest.param(name, marks=marks_of(name)) for name in MODELS])
def test_predicted_hits_equal_reported_ones(name, tmp_path):
    outcome = compare("vllm", MODELS[name], tmp_path)
    assert outcome.too_many + outcome.too_few <= ERROR_MAX and outcome.claim == "exact"
    # Only what the GPU has evicted comes from a CPU tier.
    assert outcome.cached > 0.25 and (outcome.loaded > 0.05 if "cpu" in name else outcome.evicted >= EVICTED_MIN)


@pytest.mark.soak
@pytest.mark.full(but=["kimi_k3"])
@pytest.mark.parametrize("name", DRAFTER_MODELS)
def test_estimated_hits_with_a_drafter_are_near_reported_ones(name, tmp_path):
    need_vllm_release(0, 36)
    outcome = compare("vllm", DRAFTER_MODELS[name], tmp_path)
    assert outcome.too_many + outcome.too_few <= ESTIMATE_ERROR_MAX and outcome.claim == "hybrid"
    assert outcome.cached > 0.25 and outcome.evicted >= EVICTED_MIN


@pytest.mark.soak
def test_worker_whose_hits_follow_no_known_rule_is_not_exact(tmp_path):
    need_vllm_release(0, 36)
    # Where the drafter's window shortens a hit, the model's own window is missing, so nothing is left of it.
    outcome = compare("vllm", model([Layer("drafter_window", 128, 512), *GPT_OSS], 450), tmp_path)
    assert outcome.too_many + outcome.too_few > ERROR_MAX and outcome.claim in ("hybrid", "mispredicted")


@pytest.mark.soak
@pytest.mark.parametrize("name", SGLANG_MODELS)
def test_estimated_hits_of_sglang_are_near_reported_ones(name, tmp_path):
    outcome = compare("sglang", SGLANG_MODELS[name], tmp_path)
    assert outcome.too_many + outcome.too_few <= ESTIMATE_ERROR_MAX and outcome.claim == "hybrid"
    assert outcome.cached > 0.25 and outcome.evicted >= EVICTED_MIN


@pytest.mark.soak
def test_conversations_with_states_are_handed_over_without_a_miss(tmp_path):
    # If a miss were free, routers would rightly prefer it to any wait for the old engine.
    timing = dict.fromkeys(COSTS, 1e-9) | {"step_base_s": 0.02, "prefill_token_s": 0.001}
    deployment = dataclasses.replace(model(KIMI_K3, 2_000, UNIT), timing=timing, max_model_len=32_768)
    with Fleet("vllm", [deployment] * 2, tmp_path) as fleet:

        def send(body):
            connection = client.connect(fleet.url)
            connection.request("POST", "/v1/completions", json.dumps(body), {"content-type": "application/json", "connection": "close"})
            return connection.getresponse()

        with Conversations(send, MODEL, users=4, tokens=2_000, turns=10_000, pause_s=1) as load:
            wait_until("all have begun", lambda: sum(not turn.is_later for turn in load.done) == 4 and len(load.done) >= 24, 600)
            start, old = time.monotonic(), fleet.engines[0]
            drain = [cairn_binary(), "drain", old.url, "--index", fleet.index, "--router", fleet.url, "--wait", "--timeout", "300s"]
            subprocess.run(drain, check=True)
            old.stop()
            before = len(load.done)
            wait_until("more turns", lambda: len(load.done) > before + 12, 600)
        assert load.since(start)[1:] == (0, [])
        assert 'cairn_router_hand_over_copies_total{reason="done"}' in client.get(f"{fleet.url}/metrics").body.decode()
