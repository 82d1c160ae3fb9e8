"""Hits of replay's simulated CPU tier, judged by vLLM's own `OffloadingConnector`. The load overflows the GPU cache and the tier."""

import json
import mmap
import random
import subprocess
from pathlib import Path

import client
import pytest
from paced_engines import MODEL, Deployment, Engine
from paced_fleet import WORD_IDS, tokens
from pacing import COSTS, Layer
from testkit import cairn_binary

BLOCK, GPU_BLOCKS = 64, 200
REQUESTS, CONVERSATIONS, SHARED_BLOCKS = 300, 16, 4
# By how much the shares of the prompt tokens may differ.
ERROR_MAX = 0.01


def turns() -> list[tuple[int, int, int]]:
    """The conversation, the new prompt tokens and the output tokens of each request. Some conversations have far more turns than others."""
    draw, rows, active = random.Random(1), [], list(range(CONVERSATIONS))
    lengths: dict[int, int] = {}
    for number in range(REQUESTS):
        slot = int(CONVERSATIONS * draw.random() ** 1.5)
        if lengths.get(active[slot], 0) > 4_000:
            active[slot] = CONVERSATIONS + number
        conversation = active[slot]
        new = draw.randint(50, 400) if conversation in lengths else draw.randint(1_000, 3_000)
        rows.append((conversation, new, draw.randint(2, 40)))
        lengths[conversation] = lengths.get(conversation, 0) + new + rows[-1][2]
    return rows


def measure(tier_blocks: int, folder: Path) -> tuple[list[tuple[list[int], int]], float, float]:
    """Each prompt with its output length, and the shares of all prompt tokens that vLLM found on the GPU and in the tier."""
    # A paced block is smaller than a page, and vLLM pads it.
    extra = {"cpu_bytes_to_use": tier_blocks * mmap.PAGESIZE}
    connector = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": extra}
    flags, layers = [f"--kv-transfer-config={json.dumps(connector)}"], [Layer("full_attention", BLOCK)]
    deployment = Deployment(dict.fromkeys(COSTS, 1e-9), GPU_BLOCKS * BLOCK, 4, 2_048, BLOCK, flags, layers, max_model_len=8_192)
    engine, requests = Engine("vllm", deployment, "engine", folder), []
    histories: dict[int, list[int]] = {}
    try:
        engine.wait()
        for number, (conversation, new, output) in enumerate(turns()):
            prompt = histories.setdefault(conversation, tokens("shared", SHARED_BLOCKS * BLOCK)) + tokens(number, new)
            reply = client.post(f"{engine.url}/v1/completions", {"model": MODEL, "prompt": prompt, "max_tokens": output}).json()
            histories[conversation] = prompt + [WORD_IDS[f" {word}"] for word in reply["choices"][0]["text"].split()]
            requests.append((prompt, output))
        metrics = client.get(f"{engine.url}/metrics").body.decode().splitlines()
    finally:
        engine.stop()

    def share(name: str) -> float:
        return sum(float(line.split()[-1]) for line in metrics if line.startswith(name)) / sum(len(prompt) for prompt, _ in requests)

    return requests, share("vllm:prefix_cache_hits_total"), share("vllm:external_prefix_cache_hits_total")


def replay(requests: list[tuple[list[int], int]], tier_blocks: int, folder: Path) -> tuple[float, float]:
    """The same shares in a replay of the requests, one at a time."""
    ids: dict[int, int] = {}
    with (folder / "trace.jsonl").open("w") as trace:
        for number, (prompt, output) in enumerate(requests):
            blocks = [ids.setdefault(hash(tuple(prompt[:end])), len(ids)) for end in range(BLOCK, len(prompt) + 1, BLOCK)]
            row = {"timestamp": 10_000 * number, "block_size": BLOCK, "input_length": len(prompt), "output_length": output}
            print(json.dumps(row | {"hash_ids": blocks}), file=trace)
    options = f"--engines 1 --block-size {BLOCK} --capacity-tokens {GPU_BLOCKS * BLOCK} --cpu-tokens {tier_blocks * BLOCK}"
    command = [cairn_binary(), "replay", "--trace", trace.name, *f"{options} --policies random --seeds 1 --json".split()]
    run = json.loads(subprocess.check_output(command))["runs"][0]
    return run["hit"] - run["fetched"], run["fetched"]


@pytest.mark.soak
@pytest.mark.parametrize("tier_blocks", [225, 450])
def test_replayed_tier_hits_are_near_those_of_vllm(tier_blocks, tmp_path):
    requests, gpu, tier = measure(tier_blocks, tmp_path)
    replayed_gpu, replayed_tier = replay(requests, tier_blocks, tmp_path)
    print(f"\nGPU and tier: vLLM {gpu:.2%} and {tier:.2%}, replay {replayed_gpu:.2%} and {replayed_tier:.2%}")
    # With unlimited caches, over 80 % would hit.
    assert tier > 0.02 and gpu + tier < 0.7
    assert abs(replayed_gpu - gpu) <= ERROR_MAX and abs(replayed_tier - tier) <= ERROR_MAX
