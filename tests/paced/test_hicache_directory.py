"""Real SGLang with the manual's flags for a directory."""

from pathlib import Path

import pytest
from directory_targets import Conversations, manual_flags
from paced_engines import MODEL, deployment
from paced_fleet import Fleet, tokens
from testkit import wait_until

CAPACITY_TOKENS = 6_400


@pytest.mark.soak
@pytest.mark.parametrize("backend", ["fast_file", "file"])
def test_sglang_meets_the_targets_of_a_directory(tmp_path: Path, backend: str) -> None:
    tier = tmp_path / "tier"
    [flags] = manual_flags("sglang", "tiering.md", tier, MODEL)
    flags[flags.index("fast_file")] = backend
    engine = deployment("llama-8b-bf16-1xh100", capacity_tokens=CAPACITY_TOKENS, block_size=64, arguments=flags)
    # The third engine gets no request before the others are killed.
    with Fleet("sglang", [engine] * 3, tmp_path, directory={"path": str(tier), "size_gib": 1}) as fleet:
        *first, spare = fleet.engines
        fleet.drain(spare)
        wait_until("the directory is a store", lambda: fleet.get("/cairn/status")["stores"] and spare.url not in fleet.eligible())

        def kill_all() -> None:
            for each in first:
                each.stop()
            fleet.drain(spare, "--undo")
            wait_until("only the spare engine is left", lambda: fleet.eligible() == [spare.url])

        Conversations(fleet.url, MODEL, tokens, users=12, first_tokens=CAPACITY_TOKENS // 2).check_targets(kill_all)
