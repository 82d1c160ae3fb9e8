"""Predictions for public models that vLLM serves by their names on Hugging Face. The router starts with an empty cache directory.

The engines have one layer and random weights, so only tokenizers and configurations are downloaded.
"""

import base64
import json
import random

import pytest
from processes import BLOCK, MODEL, Cluster, Engine, call, call_json, online, wait_until

CONVERSATIONS, TURNS = 6, 4
# SmolVLM makes 17 tiles of a square image. That takes seconds on a CPU, and gives twice the tokens that a router assumes at first.
IMAGE_CONVERSATIONS, IMAGE_TOKENS = 2, 17 * 64
WORDS = ["the", "river", "runs", "through", "a", "town", "with", "many", "old", "bridges", "and", " 1", "gardens.\n\n2."]


def image(rng):
    pixels = b"P6 32 32 255\n" + rng.randbytes(32 * 32 * 3)
    return {"type": "image_url", "image_url": {"url": "data:image/x-portable-pixmap;base64," + base64.b64encode(pixels).decode()}}


def wait_for_events(router, body, tokens):
    """A user reads the answer before the next turn, so its blocks are in the index by then."""
    wait_until("the prompt's blocks", lambda: call_json(router + "/cairn/explain", body)["candidates"][0]["gpu_tokens"] >= tokens)


def predicted_and_cached(router, rng, with_images):
    """The sums over some conversations."""
    predicted = cached = 0
    for _ in range(IMAGE_CONVERSATIONS if with_images else CONVERSATIONS):
        messages: list[object] = [{"role": "system", "content": "Rules:\n\n1. Be brief."}]
        for turn in range(TURNS):
            text = {"type": "text", "text": " ".join(rng.choices(WORDS, k=100 if turn else 400))}
            messages.append({"role": "user", "content": [image(rng), text] if with_images and turn == 0 else [text]})
            body = {"model": MODEL, "messages": messages, "max_tokens": 1}
            status, headers, response = call(router + "/v1/chat/completions", body, {"x-cairn-debug": "1"})
            assert status == 200, response
            usage = json.loads(response)["usage"]
            predicted += int(headers["x-cairn-overlap"])
            cached += usage["prompt_tokens_details"]["cached_tokens"]
            if not with_images:
                wait_for_events(router, body, (usage["prompt_tokens"] - 1) // BLOCK * BLOCK)
            messages.append({"role": "assistant", "content": " ".join(rng.choices(WORDS, k=20))})
    return predicted, cached


@pytest.mark.soak
@pytest.mark.parametrize("name", ["HuggingFaceTB/SmolLM2-135M-Instruct", "HuggingFaceTB/SmolVLM-256M-Instruct"])
def test_predictions_need_no_set_up(start, tmp_path, tmp_path_factory, monkeypatch, name):
    sees = "VLM" in name
    layers = {"num_hidden_layers": 1}
    arguments = [
        "--model",
        name,
        "--load-format",
        "dummy",
        "--hf-overrides",
        json.dumps({"text_config": layers, "vision_config": layers} if sees else layers),
    ]
    if sees:
        arguments += [
            "--limit-mm-per-prompt",
            '{"image": 1}',
            "--skip-mm-profiling",
        ]
    engine = start(Engine("engine", tmp_path, arguments=arguments, start_env=online(tmp_path_factory))).wait()
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "router-cache"))
    router = start(Cluster([engine], index=1, routers=1, router_extra="tokenize_budget_ms = 10000")).wait().router_urls[0]
    wait_until("a verified tokenizer", lambda: "token ids" in call_json(router + "/cairn/status")["pools"][0]["tokenizer"])
    rng = random.Random(1)
    predicted, cached = predicted_and_cached(router, rng, with_images=False)
    pool = call_json(router + "/cairn/status")["pools"][0]
    print(f"{name}, text: {predicted} predicted, {cached} cached; {pool['tokenizer']}")
    assert str(tmp_path / "router-cache") in pool["tokenizer"]
    assert not pool["tokens_differ"]
    assert predicted == pytest.approx(cached, rel=0.01)
    if sees:
        predicted, cached = predicted_and_cached(router, rng, with_images=True)
        print(f"{name}, images: {predicted} predicted, {cached} cached")
        assert cached > IMAGE_CONVERSATIONS * (TURNS - 1) * IMAGE_TOKENS
        assert predicted == pytest.approx(cached, rel=0.05)
