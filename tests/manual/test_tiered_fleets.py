"""The README's coding agents on P/D fleets with CPU tiers that are one engine too small."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from headline import AGENTS, TIER, overlaid
from testkit import cairn_binary

FLEET = f"{TIER} --prefill 4 --decode 6 --routers 2 --block-size 512 --seeds 1 --threads 1 --no-sizing --slo-ttft 10s --slo-tpot 25ms"
SIDES = ["--policies kv --target-ttft 10s --target-tpot 25ms", "--policies lmetric --split 4096"]


@pytest.mark.soak
@pytest.mark.parametrize("engines_per_host", [1, 2])
def test_tiers_keep_long_prompts_on_prefill_engines(tmp_path, engines_per_host):
    data = os.environ.get("CAIRN_DATA") or pytest.skip("the public traces are missing: set CAIRN_DATA")
    trace = tmp_path / "agents.jsonl"
    trace.write_text(overlaid(AGENTS, 5, Path(data)))
    command = [cairn_binary(), "replay", "--json", "--trace", trace, "--engines-per-host", str(engines_per_host), *FLEET.split()]
    ours, theirs = (json.loads(subprocess.check_output([*command, *side.split()]))["runs"][0] for side in SIDES)
    assert ours["goodput"]["request_share"] > max(0.9, theirs["goodput"]["request_share"])
    assert ours["ttft_ms"]["p99"] < 60_000
