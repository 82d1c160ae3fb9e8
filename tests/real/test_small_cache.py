"""More conversations than the small cache of a real vLLM engine holds, with the queue and without it."""

import json
import random
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
from load import tokens
from processes import MODEL, Cluster, Engine, call, call_json

USERS, TURNS, SECONDS = 16, 12, 60
FIRST_TOKENS, TURN_TOKENS = 1_600, 32
KV_MIB = 32  # 16,384 tokens: eight conversations at their end
FITTING_USERS = 8
SHORT_PAUSE_S = 0.05, 0.25
LONG_PAUSE_S = 0.2, 1
HIT_RATE_GAIN_MIN = 0.25
# A router holds conversations for a gain of a half. It keeps a reserve for their growth, so it admits fewer than fit.
CLEAR_GAIN = 2


@dataclass(frozen=True)
class Results:
    served: int
    hit_rate: float


def converse(url, user, pause_s, until):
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
            time.sleep(rng.uniform(*pause_s))


def play(engine, pause_s, users, has_queue):
    call_json(engine.url + "/reset_prefix_cache", b"", method="POST")
    # vLLM publishes the reset only with its next step. Until then, a new index would get the prompts of the last run.
    call_json(engine.url + "/v1/completions", {"model": MODEL, "prompt": [1], "max_tokens": 1})
    cluster = Cluster([engine], index=1, routers=1, router_extra=f"[queue]\nenabled = {json.dumps(has_queue)}")
    try:
        [url] = cluster.wait().router_urls
        until = time.monotonic() + SECONDS
        with ThreadPoolExecutor(users) as pool:
            served = [usage for own in pool.map(lambda user: converse(url, user, pause_s, until), range(users)) for usage in own]
    finally:
        cluster.stop()

    cached = sum((usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0 for usage in served)
    results = Results(len(served), cached / sum(usage["prompt_tokens"] for usage in served))
    print(f"{users} users, queue {has_queue}: {results.served} requests served, {results.hit_rate:.0%} cached")
    return results


@pytest.fixture(scope="module")
def engine(start, tmp_path_factory):
    return start(Engine("engine", tmp_path_factory.mktemp("small-cache"), kv_mib=KV_MIB)).wait()


@pytest.mark.soak
@pytest.mark.part("real-small-cache")
def test_queue_keeps_busy_conversations_cached(engine):
    plain = play(engine, SHORT_PAUSE_S, USERS, has_queue=False)
    queued = play(engine, SHORT_PAUSE_S, USERS, has_queue=True)
    assert queued.hit_rate > plain.hit_rate + HIT_RATE_GAIN_MIN
    assert queued.served > plain.served


@pytest.mark.soak
@pytest.mark.part("real-small-cache")
def test_queue_holds_slow_conversations_if_that_pays(engine):
    """A fast CPU computes every prompt anew as quickly as the conversations that fit send their turns. A hold then gains nothing."""
    plain = play(engine, LONG_PAUSE_S, USERS, has_queue=False)
    fitting = play(engine, LONG_PAUSE_S, FITTING_USERS, has_queue=False)
    queued = play(engine, LONG_PAUSE_S, USERS, has_queue=True)
    assert queued.served >= 0.8 * plain.served
    if fitting.served >= CLEAR_GAIN * plain.served:
        assert queued.hit_rate > plain.hit_rate + HIT_RATE_GAIN_MIN
