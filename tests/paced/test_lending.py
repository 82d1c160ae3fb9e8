"""Conversations beside a batch job that could flush every cache, with two routers and the real scheduler of vLLM.

One token stands for sixteen, so that two cores keep up. An evicted conversation takes longer to compute than its TTFT SLO.
"""

import contextlib
import http.client
import random
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event, Thread

import pytest
from paced_engines import Deployment
from paced_fleet import Fleet, Rejected, tokens

pytestmark = [pytest.mark.soak, pytest.mark.part("paced-slos")]

COSTS = {"step_base_s": 0.1, "prefill_token_s": 8.3e-4, "prefill_pair_s": 0, "decode_sequence_s": 1e-3, "decode_context_s": 0}
ENGINE = Deployment(COSTS, capacity_tokens=12_000, slots=32, max_batched_tokens=512, max_model_len=4_096)
ENGINES, USERS, TURNS, SLO_S = 4, 8, 7, 1.2
QUEUE = {
    "target_ttft_ms": int(1_000 * SLO_S),
    "classes": {"batch": -10},
    "class_targets": {"batch": {"target_ttft_ms": 0, "target_tpot_ms": 0}},
    "trust_headers": True,
}
JOB_TOKENS = 250


def test_job_leaves_conversations_their_caches(tmp_path):
    is_over, served = Event(), []
    with Fleet("vllm", [ENGINE] * ENGINES, tmp_path, {"queue": QUEUE}) as first:
        routers = [first, first.with_further_router({"queue": QUEUE})]

        def job(user):
            # The fleet stops while requests are open.
            with contextlib.suppress(OSError, http.client.HTTPException, Rejected, RuntimeError, ValueError):
                while not is_over.is_set():
                    prompt = tokens(f"job/{user}/{time.monotonic()}", JOB_TOKENS)
                    served.append(routers[user % 2].send(prompt, 4, stream=False, headers={"x-cairn-class": "batch"}))

        def converse(user):
            draw, prompt, replies = random.Random(user), tokens(f"user/{user}", 1_900), []
            time.sleep(3 * user)
            for turn in range(TURNS):
                prompt += tokens(f"user/{user}/{turn}", 50)
                replies.append(draw.choice(routers).send(prompt, 4))
                prompt += replies[-1].output
                time.sleep(draw.uniform(12, 18) * (turn + 1 < TURNS))
            return replies[1:]

        for user in range(12 * ENGINES):
            Thread(target=job, args=(user,), daemon=True).start()
        begun = time.monotonic()
        with ThreadPoolExecutor(USERS) as users:
            later = [reply for replies in users.map(converse, range(USERS)) for reply in replies]
        engines_worth = len(served) * JOB_TOKENS * COSTS["prefill_token_s"] / (time.monotonic() - begun)
        lent = [[worker["worker"] for worker in router.get("/cairn/status")["workers"] if worker.get("lent")] for router in routers]
        is_over.set()
    in_time = sum(reply.ttft_s <= SLO_S for reply in later) / len(later)
    cached = sum(reply.cached_tokens for reply in later) / sum(reply.prompt_tokens for reply in later)
    print(f"later turns: {in_time:.0%} in time, {cached:.0%} cached; the job's prefills kept {engines_worth:.1f} engines busy")
    assert in_time >= 0.9 and engines_worth >= 1.2
    assert lent[0] == lent[1] != []
