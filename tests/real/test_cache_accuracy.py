"""Tests that routers know which blocks the engines have cached, with three real vLLM engines, an agent, a replicated index and two routers.

Checks with 200 requests on 40 shared prefixes of 2,048 tokens, 4 at a time:
- The sum of predicted cached tokens equals the engines' hit counters within 1 %.
- The hit rate is at least twice that of the policy `random`, and at least 90 % of the hit rate of an unlimited cache.
- After a cache reset, an engine restart and 500 event batches that the agent missed but the engine can replay, the routers predict no stale
  blocks once each engine has served a request and they have applied its events.
"""

import random
import time

import pytest
from events import Events
from load import Load, empty, tokens
from processes import BLOCK, MODEL, Cluster, Engine, call_json, wait_until

GROUPS, PREFIX, TAIL, REQUESTS = 40, 2_048, 64, 200
APART = 10  # requests between the first and second use of a prefix
PROMPT = PREFIX + TAIL
LOST_BATCHES = 500


def prompts(seed):
    """The workload of one run: its prompts, and the number of tokens that an unlimited cache would hit.

    A prefix isn't repeated while its first request may still be running. Engines publish events only for finished blocks, so the index
    can't know them yet. (The routers' overlay of prefixes in flight covers this case, but isn't tested here.)
    """
    rng = random.Random(seed)
    prefixes = [tokens(10_000 * seed + group, PREFIX) for group in range(GROUPS)]
    order, first = [], {}
    while len(order) < REQUESTS:
        group = rng.randrange(GROUPS)
        if first.setdefault(group, len(order)) + APART > len(order) > first[group]:
            continue
        order.append(group)
    out = [prefixes[group] + tokens(77_000_000 + 100_000 * seed + n, TAIL) for n, group in enumerate(order)]
    return out, (REQUESTS - len(set(order))) * PREFIX


def hits(engines):
    return sum(engine.metric("vllm:prefix_cache_hits_total") for engine in engines)


def measure(load, engines, policy, seed):
    empty(load.cluster)
    work, unbounded = prompts(seed)
    before = hits(engines)
    started = time.monotonic()
    done = []
    # Without these waits, the second use of a prefix can overtake its first use on a slow engine, or the events of that use.
    for at in range(0, len(work), APART):
        done += load.run(work[at:at + APART], policy)
        load.events.settle()
    seconds = time.monotonic() - started
    wait_until("the engines' counters to settle", lambda: sum(e.metric("vllm:num_requests_running") for e in engines) == 0)
    hit = hits(engines) - before
    predicted = sum(d["predicted"] for d in done)
    reported = sum(d["cached"] for d in done)
    underpredicted = sum(d["predicted"] < d["cached"] for d in done)
    overpredicted = sum(d["predicted"] > d["cached"] for d in done)
    print(f"{policy:7s} {len(done)} requests in {seconds:5.1f} s: engines counted {hit:.0f} cached of {REQUESTS * PROMPT} tokens ({100 * hit / (REQUESTS * PROMPT):.1f} %), "
          f"predicted {predicted}, reported as usage {reported}, unlimited cache {unbounded}; "
          f"{underpredicted} requests had more cached tokens than predicted, {overpredicted} fewer", flush=True)
    return {"hit": hit, "predicted": predicted, "unbounded": unbounded}


@pytest.fixture(scope="module")
def load(start, tmp_path_factory):
    engines = [start(Engine(f"engine-{n}", tmp_path_factory.mktemp("engine"), one_layer=True)) for n in range(3)]
    cluster = start(Cluster([engine.wait() for engine in engines])).wait()
    return Load(cluster, start(Events(cluster)))


def test_hit_rate_is_predicted_and_near_the_best(load):
    baseline, kv = (measure(load, load.cluster.engines, policy, 1) for policy in ("random", "kv"))
    assert kv["predicted"] == pytest.approx(kv["hit"], rel=0.01)
    assert kv["hit"] >= 2 * baseline["hit"]
    assert kv["hit"] >= 0.9 * kv["unbounded"]


def reset(load, engine):
    call_json(engine.url + "/reset_prefix_cache", b"", method="POST")


def restart(load, engine):
    def incarnation():
        return call_json(load.cluster.agent_url + "/status")["sources"][f"{engine.url}#0"]["incarnation"]

    before = incarnation()
    engine.stop()
    engine.start()
    engine.wait()
    load.events.last.clear()
    wait_until("the agent to notice the restart", lambda: incarnation() != before)


def lose_batches(load, engine):
    """Stops the agent while the engine publishes events. The engine's replay buffer keeps the missed batches."""
    load.cluster.agent.kill()
    for n in range(LOST_BATCHES):
        call_json(engine.url + "/v1/completions", {"model": MODEL, "prompt": tokens(500_000 + n, BLOCK + 1), "max_tokens": 1})
    load.cluster.agent.start()


@pytest.mark.soak
@pytest.mark.parametrize(("number", "disturb"), [(0, reset), (1, restart), (2, lose_batches)])
def test_no_stale_blocks_are_predicted(load, number, disturb):
    work, _ = prompts(1)
    load.run(work, "kv")  # fills the caches
    disturb(load, load.cluster.engines[number])
    # Engines publish events with their next step.
    for engine in load.cluster.wait().engines:
        call_json(engine.url + "/v1/completions", {"model": MODEL, "prompt": tokens(number, BLOCK + 1), "max_tokens": 1})
    audited = load.audit(work[:60], "kv")
    assert any(result["predicted"] for result in audited)
    assert not [result for result in audited if result["predicted"] > result["cached"]]
