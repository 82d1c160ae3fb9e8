"""A batch job next to chat, on the real schedulers. The engines follow llm-d's benchmark of Qwen3-8B on two A100s.

One token stands for four, so that two cores keep up. Steps take four times as long, and the TTFT SLO is 1 s instead of 0.5 s.
"""

import contextlib
import http.client
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event, Thread

import client
import pytest
from paced_engines import KINDS, Deployment
from paced_fleet import Fleet, Rejected, tokens

pytestmark = [pytest.mark.soak, pytest.mark.part("paced-slos")]

COSTS = {"step_base_s": 0.072, "prefill_token_s": 2.8e-4, "prefill_pair_s": 3e-8, "decode_sequence_s": 4e-4, "decode_context_s": 3e-7}
QUEUE = {
    "classes": {"interactive": 10, "batch": -10},
    "class_targets": {"interactive": {"target_ttft_ms": 1_000, "target_tpot_ms": 200}},
    "trust_headers": True,
}
LEAD_S, DURATION_S = 15, 60
GENERATED = re.compile(r'^(?:vllm:generation_tokens_total\{|sglang:realtime_tokens_total\{.*mode="decode").* (\S+)$', re.MULTILINE)
# The job's mean output, whether chat comes in bursts, an engine's slots and KV tokens, and the limit of a job that limits itself.
LOADS = {
    "short": (64, False, 64, 60_000, 96),
    "long": (500, False, 64, 60_000, 96),
    "bursts": (500, True, 64, 60_000, 96),
    "memory": (500, True, 256, 24_000, 64),
}


def generated(fleet):
    pages = (client.get(f"{engine.url}/metrics").body.decode() for engine in fleet.engines)
    return sum(float(value) for page in pages for value in GENERATED.findall(page))


def start(kind, load, folder):
    _, _, slots, capacity, _ = LOADS[load]
    engine = Deployment(COSTS, capacity_tokens=capacity, slots=slots, max_model_len=2_048)
    return Fleet(kind, [engine] * 2, folder, {"queue": QUEUE})


def measure(fleet, load, open_requests):
    """The share of the chat that meets its TTFT SLO, and the output tokens per second of both classes."""
    output, has_bursts, *_ = LOADS[load]
    is_over = Event()

    def job(user):
        draw = random.Random(user)
        time.sleep(user * 0.04)
        # The first responses end at different times, as in a job that has run for long.
        length = draw.randint(2, output) if user < 128 else output
        # The fleet stops while requests are open. A job that fails sooner generates too few tokens.
        with contextlib.suppress(OSError, http.client.HTTPException, Rejected, RuntimeError, ValueError):
            while not is_over.is_set():
                fleet.send(tokens(f"{user}/{draw.random()}", 192), length, stream=False, headers={"x-cairn-class": "batch"})
                length = draw.randint(output // 2, output * 3 // 2)

    with ThreadPoolExecutor(64) as users:
        for number in range(12):
            fleet.send(tokens(f"warm/{number}", 75 + 25 * (number % 4)), 4)
        for user in range(open_requests):
            Thread(target=job, args=(user,), daemon=True).start()
        time.sleep(LEAD_S)
        arrivals, replies, due_s = random.Random(3), [], 0.0
        before, begun = generated(fleet), time.monotonic()
        while (due_s := due_s + arrivals.expovariate(4)) < DURATION_S:
            time.sleep(max(0.0, begun + due_s - time.monotonic()))
            if not has_bursts or due_s % 20 < 10:
                replies.append(users.submit(fleet.send, tokens(f"chat/{due_s}", 70), 32, headers={"x-cairn-class": "interactive"}))
        tokens_per_s = (generated(fleet) - before) / (time.monotonic() - begun)
        in_time = sum(reply.result().ttft_s <= 1 for reply in replies) / len(replies)
        is_over.set()
    return in_time, tokens_per_s


# These two have both engines, both outputs, both kinds of chat, and both limits of an engine.
@pytest.mark.full(but=["sglang-short", "vllm-memory"])
@pytest.mark.parametrize("load", LOADS)
@pytest.mark.parametrize("kind", KINDS)
def test_job_leaves_chat_its_slo(kind, load, tmp_path):
    # Both run at once, because a busy moment of the machine would otherwise slow only one.
    with start(kind, load, tmp_path / "open") as fleet, start(kind, load, tmp_path / "limited") as other, ThreadPoolExecutor(1) as pool:
        limited = pool.submit(measure, other, load, LOADS[load][-1])
        in_time, tokens_per_s = measure(fleet, load, 256)
        control = limited.result()
    print(f"{kind}, {load}: {in_time:.0%} in time at {tokens_per_s:.0f} tokens/s")
    print(f"the job that limits itself: {control[0]:.0%} in time at {control[1]:.0f} tokens/s")
    assert control[0] >= 0.9, "the machine is too busy for this test"
    assert in_time >= 0.9 and tokens_per_s >= 0.97 * control[1] > 0
