"""A trickle of chat doesn't stop a batch job on a pool that has no engine to lend, and the job doesn't make the chat late."""

import json
import random

import pytest

BLOCK = 512
CHAT_SECONDS, JOB_SECONDS = 200, 40
RUN = ["--block-size", "256", "--trace-block-size", str(BLOCK), "--policies", "kv", "--seeds", "1", "--no-sizing", "--json"]
TTFT_SLO = ["--slo-ttft", "5s", "--target-ttft", "5s"]
TPOT_SLO = ["--slo-tpot", "50ms", "--target-tpot", "50ms"]
QWEN = ["--timing", "qwen3-32b-bf16-2xh100"]
ONE_ENGINE = [*QWEN, "--engines", "1"]
ONE_GROUP = ["--timing", "deepseek-r1-8xh200", "--engines", "1"]


def rows(rate, prompt, output, seconds, first_id):
    draw, at = random.Random(first_id), 0
    while (at := at + draw.expovariate(rate)) < seconds:
        tokens = int(prompt * draw.uniform(0.5, 1.5))
        ids = list(range(first_id, first_id := first_id + tokens // BLOCK))
        yield {"timestamp": int(1e3 * at), "input_length": tokens, "output_length": output, "hash_ids": ids}


def replay(bed, options, chat, job):
    trace = bed.folder / "trace.jsonl"
    both = sorted([*chat, *(row | {"class": "batch"} for row in job)], key=lambda row: row["timestamp"])
    trace.write_text("".join(json.dumps(row) + "\n" for row in both))
    [run] = json.loads(bed.run("replay", "--trace", str(trace), *RUN, *TTFT_SLO, *options))["runs"]
    return run


@pytest.mark.parametrize(
    ("options", "chat_prompt", "job_prompt"),
    [
        pytest.param(ONE_ENGINE, 100, 12_000, id="one engine"),
        pytest.param(ONE_ENGINE, 8_000, 2_000, id="long questions"),
        pytest.param([*ONE_ENGINE, "--routers", "2"], 100, 12_000, id="two routers"),
        pytest.param([*ONE_ENGINE, *TPOT_SLO], 100, 12_000, id="TPOT SLO"),
        pytest.param(ONE_GROUP, 100, 8_000, id="one DP group"),
        pytest.param([*QWEN, "--prefill", "1", "--decode", "1"], 100, 12_000, id="one pair"),
        pytest.param([*QWEN, "--prefill", "2", "--decode", "1"], 100, 12_000, id="one decode engine"),
        pytest.param([*QWEN, "--prefill", "1", "--decode", "2"], 100, 12_000, id="one prefill engine"),
    ],
)
def test_job_keeps_its_pace_and_chat_its_slo(today, options, chat_prompt, job_prompt):
    chat = list(rows(0.1, chat_prompt, 16, CHAT_SECONDS, 1))
    job = list(rows(40_000 / job_prompt, job_prompt, 16, JOB_SECONDS, 10**6))
    # A chat request after the job gives both runs the same classes.
    alone, both = (replay(today, options, own, job) for own in (chat[-1:], chat))
    alone_ms, both_ms = (run["classes"][-1]["e2e_ms"]["mean"] for run in (alone, both))
    # Few ranks of a group may compute prompts at once, or its steps would be too long for the chat.
    slowdown_max = 3 if options == ONE_GROUP else 1.5
    assert both_ms <= slowdown_max * alone_ms + 2_000
    assert both["goodput"]["request_share"] >= 0.95


def test_prompts_longer_than_the_slo_stay_out(today):
    run = replay(today, ONE_ENGINE, rows(0.5, 100, 16, CHAT_SECONDS, 1), rows(0.5, 60_000, 16, JOB_SECONDS, 10**6))
    assert run["goodput"]["request_share"] >= 0.95
