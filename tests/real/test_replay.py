"""Tests that `cairn replay` predicts the hit rates of three real vLLM engines for the same requests.

The workloads are 300 requests with 16 shared prefixes of 2,048 tokens, 4 at a time, for each of four policies; and, one at a time with
round-robin, 300 requests with more prefixes than the engines' caches hold, so that the hit rate depends on evictions. Checks:
- Measured and predicted hit rates differ by at most one percentage point.
- Policies whose measured hit rates differ by more than 3 percentage points are predicted in the same order.
"""

import contextlib
import itertools
import json
import random
import subprocess
import time

import pytest
from load import Load, empty, tokens
from processes import BLOCK, Cluster, Engine, cairn_binary, call, wait_until

# With the policy `random`, each prefix has enough requests to reach every engine, so its hit rate hardly varies.
GROUPS, PREFIX, TAIL, REQUESTS = 16, 2_048, 64, 300
PROMPT = PREFIX + TAIL
KV_MIB = 128  # the cache of each engine holds all prefixes, so there are no evictions
POLICIES = ("kv", "prefix", "round-robin", "random")
AT_ONCE = 4
APART = 10  # requests between the first and second use of a prefix, so that its blocks exist by then
POINTS, CLEARLY = 1.0, 3.0
GAP_MS = 250  # interval of the requests in the replayed trace, so that its engines are as idle as the real ones
OVERFULL = 1.5  # number of prefixes in the eviction test, relative to the capacity of one cache
SEEDS = 5


def order(seed, groups):
    """The prefix number of each request."""
    rng = random.Random(seed)
    out, first = [], {}
    while len(out) < REQUESTS:
        group = rng.randrange(groups)
        if first.setdefault(group, len(out)) + APART > len(out) > first[group]:
            continue
        out.append(group)
    return out


def prompts(seed, groups):
    prefixes = [tokens(1_000_000 * seed + group, PREFIX) for group in range(groups)]
    return [prefixes[group] + tokens(77_000_000 + 100_000 * seed + n, TAIL) for n, group in enumerate(order(seed, groups))]


def trace(path, seed, groups):
    """Writes the same requests as a trace. Each hash id stands for one block of the engines' block size."""
    with open(path, "w") as out:
        for n, group in enumerate(order(seed, groups)):
            shared = [1_000 * (group + 1) + at for at in range(PREFIX // BLOCK)]
            own = [10_000_000 + 100 * n + at for at in range(TAIL // BLOCK)]
            row = {"timestamp": GAP_MS * n, "input_length": PROMPT, "output_length": 4, "hash_ids": shared + own, "session_id": group}
            out.write(json.dumps(row) + "\n")


def replayed(path, policies, capacity):
    """The hit rate that `cairn replay` predicts per policy, averaged over seeds."""
    command = [
        cairn_binary(), "replay", "--trace", path, "--trace-block-size", BLOCK, "--model", "default", "--engines", 3, "--block-size", BLOCK,
        "--capacity-tokens", capacity, "--policies", ",".join(policies), "--seeds", SEEDS, "--json"]
    ran = subprocess.run([str(part) for part in command], capture_output=True, text=True, check=True)
    runs = json.loads(ran.stdout)["runs"]
    return {policy: sum(run["hit"] for run in runs if run["policy"] == policy) / SEEDS for policy in policies}


def measured(load, work, policy, at_once):
    empty(load.cluster)
    started = time.monotonic()
    done = load.run(work, policy, workers=at_once)
    print(f"{policy}: {len(done)} requests in {time.monotonic() - started:.1f} s", flush=True)
    wait_until("the engines to be idle", lambda: sum(e.metric("vllm:num_requests_running") for e in load.cluster.engines) == 0)
    return sum(response["cached"] for response in done) / (len(work) * PROMPT)


def capacity_of(engine):
    """Capacity of an engine's cache in tokens: all blocks except the null block."""
    page = call(engine.url + "/metrics")[2].decode()
    line = next(line for line in page.splitlines() if line.startswith("vllm:cache_config_info"))
    blocks = int(line.split('num_gpu_blocks="')[1].split('"')[0])
    return (blocks - 1) * BLOCK


def judge(real, predicted):
    problems = []
    print(f"{'':24s}  measured  predicted")
    for name in real:
        print(f"{name:24s}  {100 * real[name]:6.2f} %  {100 * predicted[name]:6.2f} %")
        if abs(real[name] - predicted[name]) * 100 > POINTS:
            problems.append(f"{name}: {100 * real[name]:.2f} % measured, {100 * predicted[name]:.2f} % predicted")
    for a, b in itertools.combinations(POLICIES, 2):
        if abs(real[a] - real[b]) * 100 > CLEARLY and (real[a] > real[b]) != (predicted[a] > predicted[b]):
            problems.append(f"{a} and {b}: the predicted order differs from the measured one")
    return problems


@contextlib.contextmanager
def fleet(directory, one_layer):
    """Three engines and their cluster. They stop afterwards, because they use CPU also while they are idle."""
    with contextlib.ExitStack() as stack:
        engines = [Engine(f"engine-{one_layer:d}{n}", directory, kv_mib=KV_MIB, one_layer=one_layer) for n in range(3)]
        for engine in engines:
            stack.callback(engine.stop)
        # One router, because the round-robin order of two routers depends on timing.
        cluster = Cluster([engine.wait() for engine in engines], routers=1)
        stack.callback(cluster.stop)
        yield Load(cluster.wait(), None)  # no event tracking: this test has no audits


@pytest.mark.soak
def test_replay_predicts_hit_rates(tmp_path):
    work = prompts(1, GROUPS)
    # Only the choices of `kv` depend on how long a prefill takes.
    with fleet(tmp_path, one_layer=False) as load:
        real = {"kv": measured(load, work, "kv", AT_ONCE)}
    with fleet(tmp_path, one_layer=True) as load:
        real |= {policy: measured(load, work, policy, AT_ONCE) for policy in POLICIES if policy != "kv"}
        capacity = capacity_of(load.cluster.engines[0])
        many = round(OVERFULL * capacity / PROMPT)
        name = f"round-robin, {many} prefixes"
        real[name] = measured(load, prompts(2, many), "round-robin", 1)
    path = tmp_path / "shared.jsonl"
    trace(path, 1, GROUPS)
    predicted = replayed(path, POLICIES, capacity)
    path = tmp_path / "overfull.jsonl"
    trace(path, 2, many)
    predicted[name] = replayed(path, ["round-robin"], capacity)["round-robin"]
    assert not judge(real, predicted)
