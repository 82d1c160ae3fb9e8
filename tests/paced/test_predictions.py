"""The router's model, judged by the schedulers of vLLM and SGLang. It needs a machine with CPU time to spare."""

import statistics
import threading

import pytest
from paced_engines import KINDS, deployment
from paced_fleet import Fleet

DEPLOYMENTS = [("qwen3-32b-bf16-2xh100", True), ("llama-70b-fp8-4xh100", False), ("deepseek-r1-fp8-8xh200", False)]
LEARNED_AFTER = 200


def median_error(replies, predicted, real):
    return statistics.median(abs(reply.decision["predicted"][predicted] / 1e3 / getattr(reply, real) - 1) for reply in replies)


@pytest.mark.soak
@pytest.mark.part("paced-slos")
@pytest.mark.full(but=["qwen3-32b-bf16-2xh100-True-vllm", "llama-70b-fp8-4xh100-False-sglang", "deepseek-r1-fp8-8xh200-False-vllm"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("profile", "curve"), DEPLOYMENTS)
def test_times_are_predicted_and_overload_makes_no_engine_slow(kind, profile, curve, tmp_path):
    with Fleet(kind, [deployment(profile, curve=curve, slots=12)] * 2, tmp_path) as fleet:
        load = {"first_tokens": 6_000, "turn_tokens": 600, "output_tokens": 40, "spread": 0.8}
        replies = fleet.conversations(users=14, turns=20, pause_s=1, ramp_s=5, **load)[LEARNED_AFTER:]
        errors = median_error(replies, "ttft_ms", "ttft_s"), median_error(replies, "tpot_ms", "tpot_s")
        overload = threading.Thread(target=fleet.conversations, kwargs={"users": 48, "turns": 2, "seed": 2, **load})
        overload.start()
        slow = []
        while overload.is_alive():
            slow += [found for found in fleet.get("/cairn/status")["findings"] if found["check"] == "slow"]
            overload.join(0.25)
        slots = [worker["max_num_seqs"] for worker in fleet.get("/cairn/status")["workers"]]
    print(f"\n{kind}, {profile}: median error of TTFT {errors[0]:.0%}, of TPOT {errors[1]:.0%}; slots {slots}")
    assert max(errors) <= 0.25
    assert not slow
