"""The recommended set-up, with LMCache's real server and the adapters of its connector for vLLM."""

import itertools
import json
import os
import random
import subprocess

import pytest
from faulty_tier import FaultyRedis, FaultyTier
from lmcache_processes import PASSWORD, VERSIONS, KvEngine, MainSetUp
from mock_engine import MockEngine, vllm_metrics
from processes import MODEL, call_json
from testkit import HANG_SECONDS, cairn_binary, wait_until

SEED = int(os.environ.get("CAIRN_SEED", "1"))
CHUNK = 256
OLDER, NEWER = VERSIONS
SET_UPS = [
    pytest.param((version, store), id=f"{version}-{name}", marks=marks)
    for version, name, store, marks in [
        (OLDER, "tier", FaultyTier, [pytest.mark.soak, pytest.mark.full]),
        (NEWER, "tier", FaultyTier, []),
        (OLDER, "redis", FaultyRedis, [pytest.mark.soak]),
        (NEWER, "redis", FaultyRedis, [pytest.mark.soak, pytest.mark.full]),
    ]
]
prompt_numbers = itertools.count(1)


@pytest.fixture(scope="module", params=SET_UPS)
def fleet(request, start, tmp_path_factory):
    version, store = request.param
    engine = start(KvEngine(version))
    directory = tmp_path_factory.mktemp("lmcache")
    # A mock stands for it in the cluster, and shows the salts that routers send.
    mock = MockEngine(MODEL, routes={"/metrics": vllm_metrics()})
    fleet = MainSetUp(version, directory, start, start(store(directory, PASSWORD)))
    fleet.follow([mock])
    fleet.wait()
    engine.call("connect", f"tcp://127.0.0.1:{fleet.port}")
    fleet.engine = engine
    return fleet


def salt_at_engine(fleet, of_client=""):
    body = {"model": MODEL, "prompt": [1], "max_tokens": 1} | ({"cache_salt": of_client} if of_client else {})
    call_json(fleet.cluster.router_urls[0] + "/v1/completions", body)
    return fleet.cluster.engines[0].completions()[-1].json()["cache_salt"]


def cache_new_prompt(fleet, chunks, salt=""):
    """Stores new prompts until one is loaded completely from the tier, and returns it."""

    def attempt():
        prompt = (next(prompt_numbers), chunks, salt)
        fleet.engine.call("store", *prompt)
        # The server writes to the tier in the background, and serves the chunks from its L1 until then.
        for _ in range(3):
            before = fleet.tier.hits()
            if fleet.engine.load(*prompt) == chunks <= fleet.tier.hits() - before:
                return prompt

    return wait_until("caching to work", attempt)


def test_tenants_are_isolated_and_credited(fleet):
    number, chunks, _ = cache_new_prompt(fleet, 4, salt_at_engine(fleet, "tenant-a"))
    tokens = [number] * (chunks * CHUNK + 50)
    wait_until("the router to credit the chunks", lambda: fleet.credited(tokens, "tenant-a") == chunks * CHUNK)
    for other in ("tenant-b", ""):
        assert (fleet.engine.load(number, chunks, salt_at_engine(fleet, other)), fleet.credited(tokens, other)) == (0, 0)


def late_load(fleet, prompt, skip):
    lost = fleet.tier.before("GET", fleet.tier.lose_after_lease, skip)
    loaded = fleet.engine.load(*prompt)
    lost.result(HANG_SECONDS)
    assert loaded < prompt[1]


def eviction(fleet, prompt, skip):
    filled = fleet.tier.before("SET", fleet.tier.fill, skip)

    def has_begun():
        fleet.engine.call("store", next(prompt_numbers), prompt[1])
        return fleet.tier.has_struck.wait(1)

    def has_ended():
        fleet.engine.load(*prompt)
        return filled.done()

    # A store may never reach the tier. LMCache doesn't repeat a failed write.
    # It also skips chunks that have left its L1, which each load empties.
    wait_until("the server to write to the tier", has_begun)
    wait_until("the tier to be filled", has_ended, pause=0)
    filled.result()
    assert fleet.tier.client.info()["evicted_keys"]


def rejected_set(fleet, prompt, skip):
    before, new = fleet.tier.rejections(), (next(prompt_numbers), prompt[1])
    fleet.tier.before("SET", fleet.tier.reject, skip)
    fleet.engine.call("store", *new)
    wait_until("the rejection", lambda: fleet.tier.rejections() > before)
    wait_until("the rejected chunk to be a miss", lambda: fleet.engine.load(*new) < new[1])


def outage(fleet, prompt, skip, stop):
    """The tier stops during a load, and again during a store."""
    stopped = fleet.tier.before("GET", stop, skip)
    assert fleet.engine.load(*prompt) < prompt[1]
    stopped.result(HANG_SECONDS)
    assert fleet.engine.load(prompt[0], 4) == 0
    fleet.tier.restart()
    cache_new_prompt(fleet, prompt[1])
    stopped, new = fleet.tier.before("SET", stop, skip), (next(prompt_numbers), prompt[1])
    fleet.engine.call("store", *new)
    stopped.result(HANG_SECONDS)
    fleet.tier.restart()
    fleet.engine.load(*new)


def sigterm(fleet, prompt, skip):
    outage(fleet, prompt, skip, fleet.tier.terminate)


def sigkill(fleet, prompt, skip):
    outage(fleet, prompt, skip, fleet.tier.stop)


@pytest.mark.full(but=[f"{NEWER}-tier-2000", f"{NEWER}-tier-10000", f"{OLDER}-redis-2000"])
@pytest.mark.parametrize("chunks_wanted", [2_000, pytest.param(10_000, marks=pytest.mark.soak)])
def test_loads_are_right_or_misses_under_faults_and_caching_resumes(fleet, chunks_wanted):
    rng, prompts, loaded = random.Random(SEED), [], 0
    faults = [late_load, eviction, rejected_set] * 2 + [sigterm, sigkill]
    rng.shuffle(faults)
    plan = [(fault, rng.randint(16, 32), rng.randrange(16)) for fault in faults]
    for step, (fault, chunks, skip) in enumerate(plan, 1):
        print(f"seed {SEED}: {fault.__name__} at chunk {skip} of {chunks}, after {loaded} loaded chunks")
        prompts.append(cache_new_prompt(fleet, chunks))
        fault(fleet, prompts[-1], skip)
        while loaded < chunks_wanted * step // len(plan):
            prompts.append(cache_new_prompt(fleet, rng.randint(16, 32)))
            loaded += prompts[-1][1] + sum(fleet.engine.load(*prompt) for prompt in rng.choices(prompts[-16:], k=8))
    assert fleet.server.alive()


def test_index_forgets_what_the_tier_has_lost(fleet):
    def chunks_in_index():
        fleet.engine.call("empty_l1")
        status = subprocess.check_output([cairn_binary(), "status", "--json", "--index", f"127.0.0.1:{fleet.cluster.index_ports[0]}"])
        return sum(store["chunks"] for store in json.loads(status)["stores"])

    number, chunks, _ = cache_new_prompt(fleet, 4, salt_at_engine(fleet))
    tokens = [number] * (chunks * CHUNK + 50)
    wait_until("the router to credit the chunks", lambda: fleet.credited(tokens) == chunks * CHUNK)
    fleet.tier.restart()
    cache_new_prompt(fleet, 4)
    wait_until("the index to have what the tier has", lambda: chunks_in_index() == fleet.tier.client.dbsize())
    wait_until("the router to credit nothing", lambda: fleet.credited(tokens) == 0)
