"""The rules of docs/formulas.md whose gain shows only on a whole load (ADR 38)."""

import json
import random
import re
import subprocess

import pytest
from fixed_costs import fixed_costs
from testkit import ROOT, cairn_binary

GROUPS = f"--timing {fixed_costs('glm-5.2-8xb200')} --slo-ttft"


def replay(load: str, seeds: int = 1) -> list[dict]:
    command = [cairn_binary(), "replay", "--policies", "kv", "--seeds", str(seeds), "--no-sizing", "--json", "--trace", *load.split()]
    return json.loads(subprocess.check_output(command))["runs"]


def attainment(load: str, seeds: int = 1) -> float:
    return sum(run["goodput"]["request_share"] for run in replay(load, seeds)) / seeds


def test_dp_groups_meet_their_slos():
    slos = "10s --target-ttft 10s --slo-tpot 33ms --target-tpot 33ms"
    assert attainment(f"synthetic:mixed --requests 2000 --speed 2 --engines 2 --routers 4 {GROUPS} {slos}") > 0.8


def test_slos_do_not_crowd_short_responses_into_one_group(tmp_path):
    rng = random.Random(1)
    rows = [
        {"timestamp": rng.randrange(60_000), "input_length": 5_000, "output_length": 2, "hash_ids": [*range(8), 10 + 2 * n, 11 + 2 * n]}
        for n in range(720)
    ]
    trace = tmp_path / "trace.jsonl"
    trace.write_text("".join(json.dumps(row) + "\n" for row in sorted(rows, key=lambda row: row["timestamp"])))
    load = f"{trace} --trace-block-size 512 --block-size 64 --engines 8 --timing deepseek-r1-8xh200 --slo-ttft 5s"
    [plain] = replay(load)
    [with_slos] = replay(f"{load} --target-ttft 5s --target-tpot 50ms")
    assert with_slos["e2e_ms"]["mean"] < 1.25 * plain["e2e_ms"]["mean"]


def test_prefill_group_uses_all_ranks():
    assert attainment(f"synthetic:rag --requests 1500 --speed 6 --prefill 1 --decode 2 --split 0 {GROUPS} 5s") > 0.98


def test_agents_keep_their_caches():
    fleet = f"--engines 4 --routers 2 --timing {fixed_costs('qwen3-32b-bf16-2xh100')}"
    # Single runs range from 0.7 to 0.9.
    assert attainment(f"synthetic:agent --users 120 --duration 8m {fleet} --slo-ttft 10s", seeds=4) > 0.75


@pytest.mark.parametrize("page", ["docs/formulas.md", "docs/adr/0038-rules-earn-their-place.md"])
def test_page_names_only_tests_that_exist(page):
    patterns = ["crates/*/tests/**/*.rs", "crates/*/src/**/tests.rs", "crates/bench/src/**/*.rs", "tests/*/test_*.py"]
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    tests = {name for file in files for name in re.findall(r"(?:fn|def) (\w+)\(", file.read_text())}
    named = set(re.findall(r"`(\w+(?:_\w+){3,})`", (ROOT / page).read_text()))
    assert named
    assert named - tests == set()
