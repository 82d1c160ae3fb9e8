"""The recommended set-up with two real vLLM engines. Routers must predict exactly the tokens that engines load from LMCache."""

import json

import pytest
from faulty_tier import FaultyTier
from lmcache_processes import PASSWORD, VERSIONS, MainSetUp, documented, environment
from load import empty, tokens
from processes import MODEL, Engine, call_json
from testkit import wait_until

PREFIX = 1_024
PROMPTS = [tokens(number, PREFIX + 76) for number in range(8)]


def complete(url, prompt):
    body = {"model": MODEL, "prompt": prompt, "max_tokens": 2, "temperature": 0, "ignore_eos": True}
    return call_json(url + "/v1/completions", body)["choices"][0]["text"]


@pytest.mark.soak
@pytest.mark.parametrize("version", VERSIONS)
def test_engines_load_what_routers_predict(version, start, tmp_path):
    fleet = MainSetUp(version, tmp_path, start, start(FaultyTier(tmp_path, PASSWORD, memory_mib=256)))
    fleet.wait()
    transfer = documented("--kv-transfer-config")
    transfer["kv_connector_extra_config"]["lmcache.mp.port"] = fleet.port
    arguments = ("--kv-transfer-config", json.dumps(transfer), "--max-model-len", 4_096)
    engines = [start(Engine(f"engine-{n}", tmp_path, kv_mib=16, arguments=arguments, start_env=environment(version))) for n in (1, 2)]
    fleet.follow([engine.wait() for engine in engines])
    # Only requests through a router get the salt of the revision.
    texts = [complete(fleet.cluster.router_urls[0], prompt) for prompt in PROMPTS]

    def loaded():
        return sum(engine.metric("vllm:external_prefix_cache_hits_total") for engine in engines)

    def predict(expected):
        empty(fleet.cluster)
        wait_until(f"a prediction of {expected} tokens", lambda: all(fleet.credited(prompt) == expected for prompt in PROMPTS))

    def check(expected):
        predict(expected)
        before = loaded()
        assert [complete(fleet.cluster.router_urls[0], prompt) for prompt in PROMPTS] == texts
        assert loaded() - before == expected * len(PROMPTS)

    # From the tier, without any cache, and from the L1.
    chunks = len(PROMPTS) * PREFIX // 256
    wait_until("all chunks to be in the tier", lambda: fleet.tier.client.dbsize() == chunks)
    call_json(fleet.server_url + "/cache/clear", {})
    check(PREFIX)
    assert fleet.tier.hits() == chunks
    fleet.tier.stop()
    call_json(fleet.server_url + "/cache/clear", {})
    check(0)
    check(PREFIX)
    predict(PREFIX)
    fleet.server.stop()
    wait_until("the index to forget the L1", lambda: fleet.credited(PROMPTS[0]) == 0)
