"""Tests that the router's token ids of gpt-oss chats equal those of vLLM, which renders them in the Harmony format.

vLLM's render server makes the prompts. It needs the model's tokenizer, but no weights. It runs with one router and without a cluster.
"""

import os
import subprocess

import processes
import pytest
from processes import HERE, START_SECONDS, VLLM_DIR, Process, call, free_ports, wait_until
from record_harmony import bodies
from test_tokens import compare

MODEL = "gpt-oss"
EQUAL_MIN = 25


@pytest.mark.soak
def test_token_ids_equal_vllms(start, tmp_path):
    processes.need_vllm()
    python = VLLM_DIR / "venv" / "bin" / "python"
    environment = os.environ | {"LD_LIBRARY_PATH": str(VLLM_DIR / "stubs"), "HF_HUB_OFFLINE": "1"}
    subprocess.run([python, HERE / "gpt_oss_model.py", tmp_path / MODEL], env=environment, check=True)
    port, router_port = free_ports(2)
    url, router_url = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{router_port}"
    start(Process("render", [
        python, "-m", "vllm.entrypoints.launchers.render.entry", "--model", tmp_path / MODEL, "--served-model-name", MODEL,
        "--host", "127.0.0.1", "--port", port], tmp_path, environment))
    wait_until("the render server", lambda: call(url + "/v1/models", timeout=2)[0] == 200, START_SECONDS)
    config = tmp_path / "router.toml"
    config.write_text(f'listen = "127.0.0.1:{router_port}"\ntokenize_budget_ms = 10000\n\n[[engine]]\nurl = "{url}"\n')
    start(Process("router", [processes.cairn_binary(), "router", "--config", config], tmp_path))
    compare(url, router_url, MODEL, [(MODEL, {"model": MODEL, **body}) for body in bodies()], EQUAL_MIN)
