"""Replay agrees with the runs on a GPU that docs/gpu.md describes. Their requests and steps are in tests/fixtures/gpu."""

import csv
import functools
import gzip
import json
import lzma
import os
import random
import subprocess
from pathlib import Path

import numpy as np
import pytest
from testkit import ROOT, cairn_binary

RUNS = ROOT / "tests/fixtures/gpu"
TTFT_S, TPOT_S = 10, 0.05
FLEET = f"--engines 6 --capacity-tokens 298368 --block-size 64 --seeds 1 --no-sizing --json --slo-ttft {TTFT_S}s --slo-tpot {TPOT_S}s"
KV = f"--policies kv --target-ttft {TTFT_S}s --target-tpot {TPOT_S}s"
# The rule of the profiles, for a model with 16 heads.
WAVE_TOKENS = 132 * 128 // 16


def recorded(start: int, name: str) -> list[dict[str, str]]:
    with lzma.open(RUNS / f"{start}/{name}.tsv.xz", "rt") as file:
        return list(csv.DictReader(file, delimiter="\t"))


@functools.cache
def costs() -> dict[str, float]:
    """Fits the costs of a step to the six engines' steps in the first two starts, by least squares. The fit sees no request's times."""
    steps = [step for start in (1, 2) for step in recorded(start, "steps") if step["engine"].startswith("engine")]
    columns = "step_ms", "decode_context", "prefills", "prefill_tokens", "prefill_pairs"
    ms, decode_context, prefills, tokens, pairs = np.array([[step[name] for step in steps] for name in columns], dtype=float)
    chunk = np.maximum(tokens, 1)
    splits = np.ceil(WAVE_TOKENS / (1.1 * chunk))
    empty_tokens = np.ceil(splits * chunk / WAVE_TOKENS) * WAVE_TOKENS / splits - chunk
    # The log has a chunk's context only if the chunk is alone in its step.
    pairs += (prefills == 1) * empty_tokens * (pairs / chunk - chunk / 2)
    # Long steps weigh less, so that decoding counts too.
    weights = 1 / np.sqrt(1 + tokens / 100)

    def fit(hidden_tokens: int) -> tuple[float, dict[str, float]]:
        paid = tokens - hidden_tokens * tokens / np.maximum(hidden_tokens + tokens, 1)
        # Batches were too small to tell the cost of a sequence from that of its context.
        amounts = np.column_stack([np.ones(len(ms)), decode_context, paid, pairs]) * weights[:, None]
        scales = amounts.max(axis=0)
        solution, [error], *_ = np.linalg.lstsq(amounts / scales, ms / 1e3 * weights, rcond=None)
        fitted = dict(zip(["step_base_s", "decode_context_s", "prefill_token_s", "prefill_pair_s"], solution / scales, strict=True))
        return error, fitted | {"decode_sequence_s": 0, "prefill_overlap_s": hidden_tokens * fitted["prefill_token_s"]}

    _, best = min(map(fit, range(0, 400, 25)), key=lambda each: each[0])
    return json.loads((RUNS / "costs.json").read_text()) | best | {"attention_wave_tokens": WAVE_TOKENS}


def played(data: Path, speed: float) -> list[dict]:
    """Mooncake's conversations from second 600 on, for 135 s. Each request gets a random moment of its 3 s."""
    draw = random.Random(1)
    rows = map(json.loads, gzip.decompress((data / "mooncake_conversation.jsonl.gz").read_bytes()).splitlines())
    moved = (
        row | {"timestamp": (row["timestamp"] + draw.randrange(3_000) - 600_000) / speed, "output_length": min(row["output_length"], 600)}
        for row in rows
    )
    return sorted((row for row in moved if 0 <= row["timestamp"] < 135_000), key=lambda row: row["timestamp"])


def is_in_time(request: dict[str, str]) -> bool:
    ttft_s, e2e_s = float(request["ttft_s"]), float(request["e2e_s"])
    return ttft_s <= TTFT_S and e2e_s - ttft_s <= TPOT_S * max(int(request["output"]) - 1, 1)


@pytest.mark.parametrize(
    ("start", "speed", "run", "options"),
    [
        (1, 0.5, "chat600-kv", KV),
        (2, 0.5, "chat600-least-tokens", "--policies least-tokens"),
        (2, 0.5, "chat600-to384-least-tokens", "--policies least-tokens --step-tokens 384"),
        (3, 0.55, "chat600-kv", KV),
    ],
    ids=["kv", "least-tokens", "small steps", "outside of the fit"],
)
def test_slo_attainment_is_within_three_points(tmp_path, start, speed, run, options):
    data = os.environ.get("CAIRN_DATA") or pytest.skip("the public traces are missing: set CAIRN_DATA")
    rows = played(Path(data), speed)
    requests = [request for request in recorded(start, "requests") if request["run"] == run]
    assert sorted(row["input_length"] for row in rows) == sorted(int(request["prompt"]) for request in requests)
    (tmp_path / "trace").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "costs").write_text(json.dumps(costs()))
    command = [cairn_binary(), "replay", "--trace", "trace", "--timing", "costs", *FLEET.split(), *options.split()]
    replayed = json.loads(subprocess.check_output(command, cwd=tmp_path))["runs"][0]["goodput"]["request_share"]
    measured = sum(map(is_in_time, requests)) / len(requests)
    print(f"{run}: {measured:.1%} on the GPU, {replayed:.1%} in replay")
    assert replayed == pytest.approx(measured, abs=0.03)
