"""Logs whose content is in doubt give only an example, and a firm answer once an option settles the doubt."""

import json
import subprocess
from pathlib import Path

import pytest
from testkit import HANG_SECONDS, cairn_binary

OPTIONS = "--policies kv --seeds 1 --timing llama-70b-fp8-4xh100 --engines 1 --slo-ttft 2s --block-size 512 --json"


@pytest.mark.parametrize(
    ("header", "remedy"),
    [
        ("time,prompt_tokens,other,output_tokens", "--time-unit ms"),
        ("time_ms,prompt_tokens,cached_tokens,output_tokens", "--field prompt-tokens=prompt_tokens+cached_tokens"),
    ],
    ids=["unit of times", "cached tokens"],
)
def test_doubtful_log_withholds_the_verdict(tmp_path: Path, header: str, remedy: str) -> None:
    log = tmp_path / "log.csv"
    log.write_text(header + "".join(f"\n{number * 1500},5,800,2" for number in range(250)))

    def is_example(more: str) -> bool:
        command = [str(cairn_binary()), "replay", "--trace", str(log), *f"{OPTIONS} {more}".split()]
        return bool(json.loads(subprocess.check_output(command, timeout=HANG_SECONDS))["is_example"])

    assert is_example("") and not is_example(remedy)
