"""A batch job with long responses, next to bursts of long prompts in a disaggregated pool."""

import json
import random

import pytest

FLEET = ["--timing", "llama-8b-bf16-1xh100", "--prefill", "3", "--decode", "2", "--block-size", "256", "--trace-block-size", "512"]
RUN = ["--policies", "kv", "--slo-ttft", "10s", "--target-ttft", "10s", "--seeds", "1", "--no-sizing", "--json"]


def requests(seed, burst_rate):
    draw = random.Random(seed)

    def arrivals(rate, at, end):
        while (at := at + draw.expovariate(rate)) < end:
            yield int(1e3 * at)

    times = [*arrivals(2, 0, 120), *(at for begin in (20, 60, 100) for at in arrivals(burst_rate, begin, begin + 10))]
    rows = [{"timestamp": at, "input_length": draw.randint(4_000, 24_000), "output_length": draw.randint(200, 800)} for at in times]
    job = {"input_length": 1_000, "class": "batch"}
    rows += [job | {"timestamp": at, "output_length": draw.randint(1_500, 4_500)} for at in arrivals(6, 0, 120)]
    for number, row in enumerate(rows):
        row["hash_ids"] = list(range(64 * number, 64 * number + row["input_length"] // 512))
    return sorted(rows, key=lambda row: row["timestamp"])


@pytest.mark.parametrize(("seed", "burst_rate"), [(1, 2), (2, 4)])
def test_lent_decode_engine_keeps_memory_for_bursts(today, tmp_path, seed, burst_rate):
    trace = tmp_path / "trace.jsonl"
    trace.write_text("".join(json.dumps(row) + "\n" for row in requests(seed, burst_rate)))
    [run] = json.loads(today.run("replay", "--trace", str(trace), *FLEET, *RUN))["runs"]
    assert run["goodput"]["request_share"] >= 0.98
