"""Tests what `abort_all` at a trainer's router does to real vLLM, with and without its development mode."""

import http.client
import json

import pytest
from processes import MODEL, Engine, Process, call, call_json, free_ports, wait_until
from testkit import cairn_binary

pytestmark = pytest.mark.soak


@pytest.mark.parametrize(("dev_mode", "arguments"), [("1", []), ("0", []), ("0", ["--tokens-only"])], ids=["dev", "plain", "tokens_only"])
def test_abort_of_all_requests_needs_the_development_mode(start, tmp_path, dev_mode, arguments):
    engine = start(Engine("engine", tmp_path, one_layer=True, arguments=arguments, env={"VLLM_SERVER_DEV_MODE": dev_mode})).wait()
    [port], config = free_ports(1), tmp_path / "router.toml"
    url = f"http://127.0.0.1:{port}"
    config.write_text(f'listen = "127.0.0.1:{port}"\n[training]\nenabled = true\n[[engine]]\nurl = "{engine.url}"\n')
    start(Process("router", [cairn_binary(), "router", "--config", config], tmp_path))
    wait_until("the engine", lambda: any(worker["eligible"] for worker in call_json(url + "/cairn/status")["workers"]))

    def running():
        return engine.metric("vllm:num_requests_running")

    client = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
    body = {"model": MODEL, "prompt": [7], "max_tokens": 8_000, "ignore_eos": True}
    client.request("POST", "/v1/completions", json.dumps(body), {"content-type": "application/json"})
    wait_until("the request to run", running)
    status, _, response = call(url + "/abort_request", {"abort_all": True})
    if dev_mode == "1":
        assert status == 200, response
        assert json.load(client.getresponse())["choices"][0]["finish_reason"] == "abort"
    else:
        assert status == 502 and b"VLLM_SERVER_DEV_MODE=1" in response, response
        assert running()
    client.close()
