"""LMCache in an engine's process. No such set-up is recommended, but the tier must do nothing that makes one load wrong bytes."""

import pytest
from faulty_tier import FaultyTier
from lmcache_processes import VERSIONS, KvEngine

CHUNKS = 8
pytestmark = pytest.mark.parametrize("scheme", ["resp", "redis", "valkey"])


@pytest.fixture(scope="module", params=[*(pytest.param(older, marks=pytest.mark.soak) for older in VERSIONS[:-1]), VERSIONS[-1]])
def engine(request, start):
    return start(KvEngine(request.param))


@pytest.fixture
def tier(engine, scheme, tmp_path):
    """A tier with prompts 1 and 2. The engine's buffers have the bytes of prompt 2."""
    tier = FaultyTier(tmp_path)
    try:
        engine.call("connect", f"{scheme}://127.0.0.1:{tier.relay_port}")
        for prompt in (1, 2):
            engine.call("store", prompt, CHUNKS)
        assert engine.load(2, CHUNKS) == CHUNKS
        yield tier
    finally:
        tier.stop()


def test_late_load_is_right_or_a_miss(engine, tier, scheme):
    evicted = tier.before("GET", tier.fill_after_lease)
    loaded = engine.load(1, CHUNKS)
    assert (loaded, evicted.result(0)) == ((CHUNKS, False) if scheme == "resp" else (0, True))
    engine.call("store", 3, CHUNKS)
    assert engine.load(3, CHUNKS) == CHUNKS


def test_load_after_sigterm_is_right_or_a_miss(engine, tier, scheme):
    stopped = tier.before("GET", tier.terminate)
    assert engine.load(1, CHUNKS) == (CHUNKS if scheme == "resp" else 0)
    # The closed connection can end the load before the fault has seen the tier stop.
    stopped.result(120)


def test_rejected_set_harms_no_other_chunk(engine, tier):
    tier.before("SET", tier.reject)
    engine.call("store", 3, CHUNKS)
    assert tier.rejections() == 1
    assert [engine.load(prompt, CHUNKS) for prompt in (1, 2) * 5] == [CHUNKS] * 10
    assert engine.load(3, CHUNKS) < CHUNKS


def test_only_the_native_client_is_reported(tier, scheme):
    assert (tier.client.info()["lmcache_resp_url_clients"] > 0) == (scheme == "resp")
    assert ("another prompt" in tier.process.log.read_text()) == (scheme == "resp")
