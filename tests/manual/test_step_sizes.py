"""On the README's aggregated loads, Cairn needs no more engines than any rival that has the same steps."""

import os
from pathlib import Path

import pytest
from aggregated import NAMES, USUAL_ENGINES
from fleet_search import ENOUGH, HASHING_POLICIES, POLICIES, Setup, smallest
from headline import Replays
from testkit import cairn_binary


@pytest.mark.soak
@pytest.mark.full
@pytest.mark.parametrize("step", [512, 2_048, 16_384])
@pytest.mark.parametrize("name", NAMES)
def test_no_rival_needs_fewer_engines(tmp_path, name, step):
    data = os.environ.get("CAIRN_DATA") or pytest.skip("the public traces are missing: set CAIRN_DATA")
    judge = Replays(name, cairn_binary(), Path(data), tmp_path).judge
    ours, _ = smallest(judge, lambda _, seed: iter([seed]), Setup("kv", 2, USUAL_ENGINES, step=step))
    rivals = (Setup(policy, 1, ours.engines - 1, step=step) for policy in POLICIES + HASHING_POLICIES)
    assert [rival for rival in rivals if judge(rival) >= ENOUGH] == []
