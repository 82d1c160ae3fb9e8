"""Tests predicted cached tokens with real vLLM engines that don't simply reuse the longest cached prefix: one whose model has sliding-window
layers, one whose model has no other layers, and one that speculates with EAGLE.

All models have random weights. Each engine serves conversations that share prefixes, one request at a time. Apart from the first requests,
which show how the engine behaves, each prediction must equal what the engine reports.
"""

import json
import pathlib
import random
import shutil

import pytest
from events import Events
from load import Load, tokens
from processes import VLLM_DIR, Cluster, Engine, need_vllm

REQUESTS, LEARNED = 60, 15
WINDOW = 128


def model(directory, name, **config):
    """A model directory without weights, with the tokenizer of the test's usual model."""
    path = pathlib.Path(directory) / name
    path.mkdir()
    for file in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(VLLM_DIR / "model" / file, path)
    usual = json.loads((VLLM_DIR / "model" / "config.json").read_text())
    (path / "config.json").write_text(json.dumps(usual | config))
    return path


def sliding_window(directory):
    """Gemma 3 with a full-attention layer after each sliding-window layer."""
    layers = ["sliding_attention", "full_attention"] * 2
    path = model(
        directory, "gemma", architectures=["Gemma3ForCausalLM"], model_type="gemma3_text", layer_types=layers, sliding_window=WINDOW,
        hidden_activation="gelu_pytorch_tanh", query_pre_attn_scalar=64, rope_local_base_freq=10_000.0, rope_theta=1_000_000.0)
    return ["--model", path, "--load-format", "dummy"]


def only_windows(directory):
    """Mistral with a window that is longer than all prompts, as models such as Phi-4-mini have it."""
    path = model(directory, "mistral", architectures=["MistralForCausalLM"], model_type="mistral", sliding_window=4_096)
    return ["--model", path, "--load-format", "dummy"]


def eagle(directory):
    if "CPU model runner without Triton" in next(VLLM_DIR.glob("venv/lib/*/*/vllm/config/vllm.py")).read_text():
        pytest.skip("this vLLM needs Triton to speculate on a CPU")
    draft = model(directory, "draft", num_hidden_layers=1)
    speculation = {"method": "eagle", "model": str(draft), "num_speculative_tokens": 2}
    return ["--load-format", "dummy", "--speculative-config", json.dumps(speculation)]


def prompts(seed):
    """Prompts that continue, repeat or leave earlier ones at any point."""
    rng = random.Random(seed)
    earlier = [tokens(seed, 600)]
    for number in range(REQUESTS):
        base = rng.choice(earlier[-6:])
        kept = len(base) if rng.random() < 0.6 else rng.randrange(len(base))
        earlier.append((base[:kept] + tokens(1_000 * seed + number, rng.randrange(1, 200)))[:3_000])
        yield earlier[-1]


@pytest.mark.soak
@pytest.mark.parametrize("arguments", [sliding_window, only_windows, eagle])
def test_predictions_equal_reports(start, tmp_path, arguments):
    need_vllm()
    engine = start(Engine("engine", tmp_path, arguments=arguments(tmp_path))).wait()
    cluster = start(Cluster([engine], index=1, routers=1)).wait()
    done = Load(cluster, start(Events(cluster))).audit(list(prompts(1)), "kv")
    assert not [result for result in done[LEARNED:] if result["predicted"] != result["cached"]]
    assert sum(result["cached"] > 0 for result in done) > REQUESTS // 3
