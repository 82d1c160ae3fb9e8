"""Real vLLM with its resolver for a directory, which loads an adapter at its first request."""

import json
import subprocess

import pytest
from processes import HERE, MODEL, VLLM_DIR, Cluster, Engine, call, call_json, need_vllm

pytestmark = pytest.mark.soak


def test_resolver_serves_an_adapter_that_no_engine_lists(start, tmp_path):
    need_vllm()
    (stored := tmp_path / "adapters").mkdir()
    paths = [stored / "sql", stored / "broken"]
    subprocess.run([VLLM_DIR / "venv/bin/python", HERE / "tiny_adapter.py", VLLM_DIR / "model", *paths], check=True)
    for config in (path / "adapter_config.json" for path in paths):
        more = {"peft_type": "LORA", "base_model_name_or_path": str(VLLM_DIR / "model")}
        config.write_text(json.dumps(json.loads(config.read_text()) | more))
    (stored / "broken/adapter_model.safetensors").write_text("no weights")
    env = {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1", "VLLM_LORA_RESOLVER_CACHE_DIR": str(stored)}
    engine = start(Engine("engine", tmp_path, arguments=["--enable-lora"], start_env=env)).wait()
    router = start(Cluster([engine], index=1)).wait().router_urls[0]

    def body(model):
        return {"model": model, "prompt": "stones", "temperature": 0, "max_tokens": 8}

    def answer(url, model):
        return call_json(url + "/v1/completions", body(model))["choices"][0]["text"]

    assert answer(router, "sql") == answer(engine.url, "sql") != answer(engine.url, MODEL)
    for name, expected in [("nobody", 404), ("broken", 400)]:
        status, _, text = call(router + "/v1/completions", body(name))
        assert status == expected, text
