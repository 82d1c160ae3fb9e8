"""LMCache in an engine's process. No such set-up is recommended, but the tier must do nothing that makes one load wrong bytes."""

import pytest
from event_socket import EventSocket, stored
from faulty_tier import FaultyTier
from lmcache_processes import VERSIONS, KvEngine
from mock_engine import MockEngine, vllm_metrics
from predictions import BLOCK, tokens
from testbed import Testbed
from testkit import cairn_binary, wait_until

CHUNKS = 8


@pytest.fixture(scope="module", params=[*(pytest.param(older, marks=pytest.mark.soak) for older in VERSIONS[:-1]), VERSIONS[-1]])
def engine(request, start):
    return start(KvEngine(request.param))


@pytest.fixture
def tier(engine, tmp_path):
    """A tier with prompts 1 and 2. The engine's buffers have the bytes of prompt 2."""
    tier = FaultyTier(tmp_path)
    try:
        engine.call("connect", f"redis://127.0.0.1:{tier.relay_port}")
        for prompt in (1, 2):
            engine.call("store", prompt, CHUNKS)
        assert engine.load(2, CHUNKS) == CHUNKS
        yield tier
    finally:
        tier.stop()


def test_late_load_is_right_or_a_miss(engine, tier):
    evicted = tier.before("GET", tier.fill_after_lease)
    loaded = engine.load(1, CHUNKS)
    assert (loaded, evicted.result(0)) == (0, True)
    engine.call("store", 3, CHUNKS)
    assert engine.load(3, CHUNKS) == CHUNKS


def test_load_after_sigterm_is_right_or_a_miss(engine, tier):
    stopped = tier.before("GET", tier.terminate)
    assert engine.load(1, CHUNKS) == 0
    # The closed connection can end the load before the fault has seen the tier stop.
    stopped.result(120)


def test_rejected_set_harms_no_other_chunk(engine, tier):
    tier.before("SET", tier.reject)
    engine.call("store", 3, CHUNKS)
    assert tier.rejections() == 1
    assert [engine.load(prompt, CHUNKS) for prompt in (1, 2) * 5] == [CHUNKS] * 10
    assert engine.load(3, CHUNKS) < CHUNKS


def test_client_that_stores_pairs_is_not_reported(tier):
    assert tier.client.info()["lmcache_resp_url_clients"] == 0


@pytest.mark.parametrize("scheme", ["resp", "valkey"])
def test_unsafe_client_gets_no_chunk_and_is_reported(engine, scheme, tmp_path):
    tier = FaultyTier(tmp_path)
    try:
        engine.call("connect", f"{scheme}://127.0.0.1:{tier.relay_port}")
        engine.call("store", 1, CHUNKS)
        assert (engine.load(1, CHUNKS), tier.client.dbsize()) == (0, 0)
        assert tier.client.info()["lmcache_resp_url_clients"] > 0
        assert "another prompt" in tier.process.log.read_text()
    finally:
        tier.stop()


def test_routers_know_the_chunks_of_its_events(engine, tmp_path):
    """The second turn continues the first."""
    prompt, socket, mock = tokens(1, 1_400), EventSocket(), MockEngine("m", routes={"/metrics": vllm_metrics()})
    events = engine.call("events", [prompt[:800], prompt])
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as bed:
        router = bed.cluster([mock], [{"events": {"endpoint": socket.endpoint}}])
        wait_until("the agent subscribes", socket.has_subscriber)
        socket.publish(stored([1], None, tokens(2, BLOCK), BLOCK), *events)
        wait_until("five chunks", lambda: router.explain({"model": "m", "prompt": prompt})["candidates"][0]["cpu_tokens"] == 5 * 256)
        salted = {"model": "m", "prompt": prompt, "cache_salt": "s"}
        wait_until("a salted request is rejected", lambda: router.complete(salted).status == 400)
