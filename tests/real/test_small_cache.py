"""More conversations than the small cache of a real vLLM engine holds, with the queue and without it."""

import json
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from load import tokens
from processes import MODEL, Cluster, Engine, call, call_json

USERS, TURNS, SECONDS = 16, 12, 60
FIRST_TOKENS, TURN_TOKENS = 1_600, 32
# A fast CPU computes twelve prompts a second. With pauses of half a second, eight cached conversations would have no more turns than
# that, and the router would rightly hold none.
PAUSE_S = 0.05, 0.25
KV_MIB = 32  # 16,384 tokens: eight conversations at their end


def converse(url, user, until):
    """Holds one conversation after the other. Returns the usage of the requests that ended in time."""
    rng, served = random.Random(user), []
    while True:
        prompt = tokens(rng.random(), FIRST_TOKENS)
        for _ in range(TURNS):
            prompt += tokens(rng.random(), TURN_TOKENS)
            body = {"model": MODEL, "prompt": prompt, "max_tokens": 2, "stream": True, "stream_options": {"include_usage": True}}
            status, _, text = call(url + "/v1/completions", body, timeout=600)
            assert status == 200
            if time.monotonic() > until:
                return served
            served.append([json.loads(line[6:]) for line in text.splitlines() if line.startswith(b"data: {")][-1]["usage"])
            time.sleep(rng.uniform(*PAUSE_S))


@pytest.mark.soak
def test_queue_keeps_conversations_cached(start, tmp_path):
    engine = start(Engine("engine", tmp_path, kv_mib=KV_MIB)).wait()
    results = {}
    for enabled in ("false", "true"):
        call_json(engine.url + "/reset_prefix_cache", b"", method="POST")
        # vLLM publishes the reset only with its next step. Until then, a new index would get the prompts of the last run.
        call_json(engine.url + "/v1/completions", {"model": MODEL, "prompt": [1], "max_tokens": 1})
        cluster = start(Cluster([engine], index=1, routers=1, router_extra=f"[queue]\nenabled = {enabled}")).wait()
        until = time.monotonic() + SECONDS
        with ThreadPoolExecutor(USERS) as users:
            served = [usage for own in users.map(converse, cluster.router_urls * USERS, range(USERS), [until] * USERS) for usage in own]
        cached = sum((usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0 for usage in served)
        results[enabled] = cached / sum(usage["prompt_tokens"] for usage in served)
        print(f"queue {enabled}: {len(served)} requests served, {results[enabled]:.0%} cached")
        cluster.stop()
    assert results["true"] > results["false"] + 0.25
