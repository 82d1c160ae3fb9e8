"""The costs of paced engines, and invalid input. No test here starts a real engine."""

import json
import multiprocessing
import os
import subprocess

import pytest
from lockstep import Lockstep
from paced_engines import deployment
from pacing import Timing, TimingFile, Work
from testkit import HANG_SECONDS, cairn_binary

PROFILE = "llama-8b-bf16-1xh100"
COSTS = {"step_base_s": 1, "prefill_token_s": 2, "prefill_pair_s": 3, "decode_sequence_s": 5, "decode_context_s": 7}
INVALID = [
    ({"step_base_s": -1}, "step_base_s"),
    ({"prefill_token_s": "fast"}, "prefill_token_s"),
    ({"by_tokens": [[1, 0.1]]}, "by_tokens"),
    ({"by_tokens": [[2, 0.1], [2, 0.2]]}, "by_tokens"),
    ({"by_tokens": [[1, -0.1], [2, 0.2]]}, "by_tokens"),
    ({"by_tokens": [1, 2]}, "by_tokens"),
    ({"ranks": 0}, "ranks"),
    ({"drafts": -1}, "drafts"),
    ({"drafts": 2, "accepted": 3.5}, "accepted"),
    ({"expert_token_s": -1}, "expert_token_s"),
    ({"attention_wave_tokens": 0.5}, "attention_wave_tokens"),
    ({"prefill_overlap_s": -1}, "prefill_overlap_s"),
    ({"stages": 2}, "stages"),
]


def bench_live(*arguments, **variables):
    command = [cairn_binary(), "bench", "live", "--trace", "synthetic:unique", "--requests", "2", "--engines", "1", *arguments]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)


def error_of(*arguments, **variables):
    done = bench_live(*arguments, **variables)
    assert done.returncode != 0
    return done.stderr


def test_step_adds_prefills_and_decodes():
    assert Timing(COSTS).step_seconds([Work(10, 4, False), Work(100, 1, True)]) == 1 + (2 * 4 + 3 * 4 * 12) + (5 + 7 * 100)


def test_chunk_pays_whole_waves_and_saves_the_overlap():
    timing = Timing(COSTS | {"attention_wave_tokens": 3, "prefill_overlap_s": 8})
    assert timing.step_seconds([Work(10, 4, False)]) == 1 + (2 * 4 - 4) + 3 * (6 * 10 + 8)


def test_drafts_cost_like_sequences_without_context():
    assert Timing(COSTS).step_seconds([Work(100, 4, True)]) == 1 + 5 * 4 + 7 * 100


def test_step_of_a_group_has_the_slowest_rank_and_all_tokens(tmp_path):
    file = tmp_path / "timing.json"
    file.write_text(json.dumps(COSTS | {"ranks": 3, "expert_token_s": 1000}))
    batches = [[Work(10, 4, False)], [Work(100, 2, True)], []]
    lockstep, context = Lockstep(TimingFile(str(file)), len(batches)), multiprocessing.get_context("fork")
    times = context.Queue()

    def run(rank):
        times.put([lockstep.step(rank, batches[rank]), lockstep.step(rank, [])])

    ranks = [context.Process(target=run, args=[rank], daemon=True) for rank in range(len(batches))]
    for rank in ranks:
        rank.start()
    first, *others = [times.get(timeout=HANG_SECONDS) for _ in ranks]
    (begin, end), (next_begin, next_end) = first
    assert others == [first] * 2
    assert (end - begin, next_begin - end, next_end - end) == pytest.approx((1 + (5 * 2 + 7 * 100) + 1000 * 6, 0, 1))


@pytest.mark.parametrize(("tokens", "seconds"), [(1, 9), (2, 10), (3, 11), (4, 12), (6, 22), (10, 42)])
def test_curve_replaces_all_costs_but_attention(tokens, seconds):
    timing = Timing(COSTS | {"by_tokens": [[2, 10], [4, 12], [8, 32]]})
    assert timing.step_seconds([Work(1, 1, True)] * tokens) == seconds + 7 * tokens


def test_measured_curve_is_near_its_profile():
    line, curve = deployment(PROFILE), deployment(PROFILE, curve=True)
    assert curve.capacity_tokens == line.capacity_tokens
    step = [Work(0, 2048, False)]
    assert 0 < abs(Timing(curve.timing).step_seconds(step) / Timing(line.timing).step_seconds(step) - 1) < 0.25


@pytest.mark.parametrize(("change", "name"), INVALID)
def test_invalid_cost_is_named(tmp_path, change, name):
    file = tmp_path / "timing.json"
    file.write_text(json.dumps(deployment(PROFILE).timing | change))
    with pytest.raises(ValueError, match=name):
        deployment(file, capacity_tokens=1000)
    assert name in error_of("--paced", "vllm", "--timing", file)


def test_unknown_profile_lists_the_known_ones():
    with pytest.raises(ValueError, match=PROFILE):
        deployment("llama-9b")
    assert PROFILE in error_of("--timing", "llama-9b")


def test_profile_without_cache_size_needs_one():
    with pytest.raises(ValueError, match="capacity_tokens"):
        deployment("llama-8b-h100")


def test_simulated_engines_reject_a_curve(tmp_path):
    file = tmp_path / "timing.json"
    file.write_text(json.dumps(deployment(PROFILE).timing | {"by_tokens": [[1, 0.1], [2, 0.2]]}))
    assert "add --paced" in error_of("--timing", file)


@pytest.mark.parametrize("change", [{"ranks": 2}, {"drafts": 2}, {"expert_token_s": 1e-6}])
def test_paced_sglang_rejects_groups_and_drafts(tmp_path, change):
    file = tmp_path / "timing.json"
    file.write_text(json.dumps(deployment(PROFILE).timing | change))
    assert "use --paced vllm" in error_of("--paced", "sglang", "--timing", file)


def test_prefill_hold_needs_a_group():
    assert "needs a DP group" in error_of("--timing", PROFILE, "--prefill-hold")


def test_simulated_groups_report_their_ranks(tmp_path):
    file, results = tmp_path / "timing.json", tmp_path / "results.jsonl"
    file.write_text(json.dumps(deployment(PROFILE).timing | {"ranks": 3, "drafts": 2, "accepted": 2, "tokens": 50_000}))
    options = ["--timing", file, "--slo-ttft", "9s", "--slo-tpot", "1s", "--no-sizing", "--speed", "100", "--results", results]
    for hold in ([], ["--prefill-hold"], ["--prefill-hold"]):
        done = bench_live(*options, *hold)
        assert done.returncode == 0, done.stderr
    runs = [json.loads(line) for line in results.read_text().splitlines()]
    assert [(run.get("prefill_hold"), run["capacity_tokens"], run["served"]) for run in runs] == [(None, 50_000, 2), (True, 50_000, 2)]
    assert all(len(run["requests_by_rank"]) == 3 and sum(run["requests_by_rank"]) >= 2 for run in runs)


def test_missing_installation_names_the_script(tmp_path):
    assert "tests/paced/setup.sh" in error_of("--paced", "sglang", CAIRN_SGLANG_DIR=str(tmp_path))


def test_broken_installation_shows_the_log(tmp_path):
    (tmp_path / "ready").touch()
    python = tmp_path / "venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text("#!/bin/sh\necho no module named vllm >&2\n")
    python.chmod(0o755)
    assert "no module named vllm" in error_of("--paced", "vllm", CAIRN_VLLM_DIR=str(tmp_path))


def test_results_of_other_engines_are_not_reused(tmp_path):
    results = tmp_path / "results.jsonl"
    for timing in ([], ["--timing", PROFILE], ["--timing", PROFILE]):
        assert bench_live("--slo-ttft", "1s", "--duration", "1s", "--results", results, *timing).returncode == 0
    runs = [json.loads(line) for line in results.read_text().splitlines()]
    assert [(run.get("timing"), run["capacity_tokens"]) for run in runs] == [(None, 64_000), (PROFILE, deployment(PROFILE).capacity_tokens)]
