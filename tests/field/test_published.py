"""Replay matches runs that llm-d and GPUStack have published, and docs/replay-results.md has its errors.

For llm-d, Qwen3-32B ran on 8 vLLM engines of 2 H100. The results are those of llm-d/llm-d at 43e7be2d, in
guides/optimized-baseline/benchmark-results/qwen3-32b-h100/README.md. The load is that of llm-d/llm-d-benchmark, in
workload/profiles/inference-perf/guide_optimized-baseline_1.yaml.in."""

import json
import random
import statistics
import subprocess

import pytest
from testkit import HANG_SECONDS, ROOT, cairn_binary

# Requests per second, and seconds. The first stage warms the caches.
STAGES = [(15, 50), (3, 20), (10, 20), (15, 20), (20, 38), (22, 34), (25, 30), (30, 25), (35, 21), (40, 38), (43, 36), (46, 33)]
STAGES += [(49, 30), (52, 29), (55, 27), (57, 26), (60, 25)]
# The measured TTFT p90 of the other stages in seconds, by the policy that stands in for a Kubernetes Service, and for llm-d's router.
MEASURED = {
    "random": [0.522, 1.014, 1.593, 35.3, 39.4, 42.8, 46.0, 45.2, 126.2, 130.3, 129.8, 133.7, 135.0, 134.0, 135.0, 138.7],
    "max-hit": [0.162, 0.172, 0.187, 0.283, 0.148, 0.146, 0.148, 0.150, 0.216, 0.218, 0.220, 0.209, 0.219, 0.215, 0.217, 0.217],
}
# The generator waits for all responses of a stage, so each has a window of its own.
WINDOW_S = 400
# The run names no cache size. This is the one that llm-d reported for the same deployment in 2025.
FLEET = "--timing qwen3-32b-bf16-2xh100 --engines 8 --capacity-tokens 307328 --max-num-seqs 1024 --block-size 80"
SATURATED_S = 10
MANUAL_RATES = [3, 15, 20, 30, 40, 60]


def requests():
    """150 prefixes of 6,000 tokens have 5 questions of 1,200 each. Every stage cycles through them in the same order."""
    draw, prompts = random.Random(1), [(group, question) for group in range(150) for question in range(5)]
    draw.shuffle(prompts)
    for stage, (rate, seconds) in enumerate(STAGES):
        now = stage * WINDOW_S
        for number in range(rate * seconds):
            group, question = prompts[number % len(prompts)]
            ids = [100 * group + block for block in [*range(15), *range(20 + 3 * question, 23 + 3 * question)]]
            yield {"timestamp": round(1_000 * now) + 1, "input_length": 7_200, "output_length": 1_000, "block_size": 400, "hash_ids": ids}
            now += draw.expovariate(rate) + (0.001 if number == 0 else 0)


@pytest.mark.figures
def test_replay_finds_the_published_collapse(tmp_path):
    (tmp_path / "t").write_text("".join(json.dumps(row) + "\n" for row in requests()))
    options = f"{FLEET} --policies {','.join(MEASURED)} --seeds 1 --threads 1 --window-s {WINDOW_S} --json".split()
    # On a busy machine, this replay takes minutes. Only pytest's timeout bounds it.
    runs = json.loads(subprocess.check_output([cairn_binary(), "replay", "--trace", tmp_path / "t", *options]))["runs"]
    replayed = {run["policy"]: [each["ttft_p90_ms"] / 1e3 for each in run["windows"] if each["requests"]][1:] for run in runs}
    pairs = {policy: list(zip(MEASURED[policy], replayed[policy], strict=True)) for policy in MEASURED}
    every = [pair for of_policy in pairs.values() for pair in of_policy]
    assert all((real > SATURATED_S) == (ours > SATURATED_S) for real, ours in every)

    saturated, unsaturated = ([100 * (ours / real - 1) for real, ours in every if (real > SATURATED_S) == side] for side in (True, False))
    assert abs(statistics.median(saturated)) <= 15 and max(map(abs, unsaturated)) <= 25
    # In a single stage, chance decides how many requests the busiest engine gets.
    assert max(map(abs, saturated)) <= 55
    assert_manual_has(pairs, saturated, unsaturated)


def assert_manual_has(pairs, saturated, unsaturated):
    expected = [
        f"off by {min(saturated):+.0f} to {max(saturated):+.0f} %, with a median of {round(statistics.median(saturated))} %",
        f"Unsaturated TTFTs are off by {min(unsaturated):+.0f} to {max(unsaturated):+.0f} %",
    ]
    for at, (rate, _) in enumerate(STAGES[1:]):
        cells = [f"{seconds:.2f}" if seconds < SATURATED_S else f"{seconds:.0f}" for policy in MEASURED for seconds in pairs[policy][at]]
        expected += [f"| {rate} | {' | '.join(cells)} |"] if rate in MANUAL_RATES else []
    print("", *expected, sep="\n")
    manual = (ROOT / "docs/replay-results.md").read_text().replace("\N{MINUS SIGN}", "-")
    assert [text for text in expected if text not in manual] == []


AGGREGATED, DISAGGREGATED = "--engines 3", "--prefill 1 --decode 2 --split 0"


@pytest.mark.parametrize(
    ("fleet", "prompt", "users", "measured_ms"),
    [(AGGREGATED, 256, 1, 50), (AGGREGATED, 8192, 1, 536), (DISAGGREGATED, 4096, 1, 327), (DISAGGREGATED, 8192, 16, 6256)],
)
def test_replay_has_the_ttft_of_gpustack(tmp_path, fleet, prompt, users, measured_ms):
    """The medians are those of gpustack/gpustack-operator at 11fe6980, in docs/modules/model-deployment/prefill-decode-benchmark.md."""
    rows = ({"timestamp": 1_000 * number, "input_length": prompt, "output_length": 128} for number in range(200))
    (tmp_path / "t").write_text("".join(json.dumps(row) + "\n" for row in rows))
    options = f"{fleet} --timing qwen3-32b-bf16-2xh100 --users {users} --duration 30s --policies least-requests --seeds 1 --json"
    report = subprocess.check_output([cairn_binary(), "replay", "--trace", tmp_path / "t", *options.split()], timeout=HANG_SECONDS)
    assert json.loads(report)["runs"][0]["ttft_ms"]["p50"] == pytest.approx(measured_ms, rel=0.2)
