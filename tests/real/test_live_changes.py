"""Real engines that get adapters, shorten prompts and take over conversations while they run."""

import json
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes import HERE, MODEL, VLLM_DIR, Cluster, Engine, call, call_json, need_vllm, wait_until
from testkit import cairn_binary

pytestmark = pytest.mark.soak

CHAT, COMPLETIONS = "/v1/chat/completions", "/v1/completions"


@pytest.fixture(scope="module")
def adapters(tmp_path_factory):
    need_vllm()
    folder = tmp_path_factory.mktemp("adapters")
    paths = [str(folder / name) for name in ("first", "second")]
    subprocess.run([VLLM_DIR / "venv/bin/python", HERE / "tiny_adapter.py", VLLM_DIR / "model", *paths], check=True)
    return paths


@pytest.fixture(scope="module")
def cluster(start, adapters, tmp_path_factory):
    folder, env = tmp_path_factory.mktemp("engines"), {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"}
    arguments = ["--enable-lora", "--lora-modules", f"policy={adapters[0]}", "--max-model-len", 4096]
    arguments += ["--reasoning-config", json.dumps({"reasoning_start_str": "<think>", "reasoning_end_str": "</think>"})]
    engines = [start(Engine(f"engine-{i}", folder, arguments=arguments, start_env=env)) for i in range(2)]
    cluster = start(Cluster([engine.wait() for engine in engines], index=1, router_extra="tokenize_budget_ms = 60000")).wait()
    wait_until("the tokenizer", lambda: call_json(cluster.router_urls[0] + "/cairn/status")["pools"][0]["tokenizer_loaded"])
    return cluster


def load(url, name, path):
    call(url + "/v1/unload_lora_adapter", {"lora_name": name})
    status, _, text = call(url + "/v1/load_lora_adapter", {"lora_name": name, "lora_path": path})
    assert status == 200, text


def answer(url, model):
    """The text shows which weights have computed it."""
    body = {"model": model, "prompt": "stones", "temperature": 0, "max_tokens": 8}
    return call_json(url + COMPLETIONS, body, headers={"x-cairn-policy": "round-robin"})["choices"][0]["text"]


def test_new_adapter_serves_its_first_request(cluster, adapters):
    router, other_router = cluster.router_urls
    for number, place in enumerate([*(engine.url for engine in cluster.engines), other_router]):
        load(place, name := f"step-{number}", adapters[1])
        assert answer(router, name) == answer(place, name) != answer(place, MODEL)


def test_restarted_engine_never_answers_with_its_old_adapter(cluster, adapters):
    router, engine = cluster.router_urls[0], cluster.engines[1]
    old = answer(router, "policy")
    load(router, "policy", adapters[1])
    assert (new := answer(router, "policy")) != old
    engine.kill()
    engine.start()

    def serves_again():
        assert answer(router, "policy") == new
        return engine.metric("vllm:generation_tokens_total") > 50

    wait_until("the restarted engine to serve the adapter", serves_again)


@pytest.mark.parametrize("keep", [512, -1, None])
def test_long_prompts_get_the_answer_of_the_engine(cluster, keep):
    text = "stone " * 6_000
    for path, prompt in [
        (COMPLETIONS, {"prompt": text}),
        (COMPLETIONS, {"prompt": [9] * 6_000}),
        (CHAT, {"messages": [{"role": "user", "content": text}]}),
    ]:
        body = {"model": MODEL, "max_tokens": 2, "truncate_prompt_tokens": keep, **prompt}
        responses = [call(url + path, body) for url in (cluster.engines[0].url, cluster.router_urls[0])]
        direct, routed = ((status, json.loads(raw).get("usage", {}).get("prompt_tokens")) for status, _, raw in responses)
        assert routed == direct and direct[0] == (200 if keep else 400)


def test_conversation_with_a_thinking_budget_is_handed_over(cluster):
    router, (old, new) = cluster.router_urls[0], cluster.engines
    messages = [{"role": "user", "content": "the path " * 1_000}]

    def drain(engine, *options):
        index = f"http://127.0.0.1:{cluster.index_ports[0]}"
        subprocess.run([cairn_binary(), "drain", engine.url, "--index", index, *options], check=True)

    def cached_tokens_of_a_turn():
        thinking = {"type": "enabled", "budget_tokens": 1_024}
        body = {"model": MODEL, "messages": messages, "max_tokens": 1_100, "thinking": thinking, "stop_sequences": ["e", " "]}
        usage = call_json(router + "/v1/messages", body)["usage"]
        messages.extend([{"role": "assistant", "content": "yes"}, {"role": "user", "content": "go on"}])
        time.sleep(1)
        return usage.get("cache_read_input_tokens", 0)

    drain(new, "--wait", "--router", router)
    assert [cached_tokens_of_a_turn() > 1_000 for _ in range(4)] == [False, True, True, True]
    drain(new, "--undo")
    cluster.wait()
    with ThreadPoolExecutor() as operator:
        draining = operator.submit(drain, old, "--wait", "--router", router, "--timeout", "60s")
        while not draining.done():
            assert cached_tokens_of_a_turn() > 1_000
        draining.result()
    old.stop()
    assert cached_tokens_of_a_turn() > 1_000
    assert re.findall(rb'hand_over_copies_total{reason="(\w+)"} [1-9]', call(router + "/metrics")[2]) == [b"done"]
