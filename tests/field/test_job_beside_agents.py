"""A batch job that fits on the spare engines of a disaggregated pool, next to the public trace of coding agents."""

import gzip
import json
import os
import random
from pathlib import Path

import pytest

SECONDS = 400
BLOCK = 512
ENGINES = ["--timing", "llama-8b-bf16-1xh100", "--block-size", "256", "--trace-block-size", str(BLOCK)]
SLOS = ["--slo-ttft", "10s", "--target-ttft", "10s", "--slo-tpot", "50ms", "--target-tpot", "50ms"]
RUN = ["--policies", "kv", "--routers", "2", "--seeds", "1", "--no-sizing", "--json"]


def agents():
    if not (data := os.environ.get("CAIRN_DATA")):
        pytest.skip("no traces: set CAIRN_DATA")
    with gzip.open(Path(data, "claudecode_60min_b512.jsonl.gz"), "rt") as lines:
        rows = [row for row in map(json.loads, lines) if row["timestamp"] < 1e3 * SECONDS]
    return [{key: row[key] for key in ("timestamp", "input_length", "output_length", "hash_ids")} for row in rows]


def job(rate, prompt, output):
    draw, at, first_id = random.Random(1), 0, 10**8
    while (at := at + draw.expovariate(rate)) < SECONDS:
        tokens, generated = (int(mean * draw.uniform(0.5, 1.5)) for mean in (prompt, output))
        ids = list(range(first_id, first_id + tokens // BLOCK))
        first_id += len(ids)
        yield {"timestamp": int(1e3 * at), "input_length": tokens, "output_length": generated, "hash_ids": ids, "class": "batch"}


@pytest.mark.parametrize(
    ("roles", "load", "most_s"),
    [
        pytest.param((4, 3), (25, 1_000, 500), 9, id="short prompts don't distort the engine model"),
        pytest.param((3, 2), (0.36, 40_000, 500), 18, id="long prompts get the memory of a lent decode engine"),
    ],
)
def test_job_takes_about_as_long_as_on_engines_of_its_own(today, tmp_path, roles, load, most_s):
    """On the two or four spare engines alone, its requests take two thirds of `most_s`."""
    trace = tmp_path / "trace.jsonl"
    rows = sorted([*agents(), *job(*load)], key=lambda row: row["timestamp"])
    trace.write_text("".join(json.dumps(row) + "\n" for row in rows))
    fleet = ["--prefill", str(roles[0]), "--decode", str(roles[1])]
    [run] = json.loads(today.run("replay", "--trace", str(trace), *ENGINES, *fleet, *SLOS, *RUN))["runs"]
    assert run["goodput"]["request_share"] >= 0.95
    assert run["classes"][-1]["e2e_ms"]["mean"] < 1e3 * most_s
