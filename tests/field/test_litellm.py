"""The first path of docs/switching.md, with the page's own settings and the real LiteLLM."""

import json
import re
import threading
import tomllib

import client
import pytest
from other_router import pool_of
from roles import Process
from test_trial import Trial
from testkit import ROOT, Port, tool, wait_until

pytestmark = pytest.mark.soak

LITELLM = "litellm[proxy]==1.108.22"
# Without these variables, LiteLLM downloads the lists at its start.
OFFLINE = "MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "BLOG_POSTS", "AUTOROUTER_PRESETS", "POLICY_TEMPLATES"
MASTER_KEY = "sk-made-up-for-this-test"
MODEL = "Qwen/Qwen3-32B"


def first_block(language):
    return re.search(f"```{language}\n(.*?)```", (ROOT / "docs/switching.md").read_text(), re.DOTALL)[1]


def chat(url, key=MASTER_KEY, **more):
    body = {"model": "assistant", "messages": [{"role": "user", "content": "a cairn " * 100}], "max_tokens": 4, **more}
    return client.post(f"{url}/v1/chat/completions", body, {"authorization": f"Bearer {key}"})


@pytest.fixture
def gateway(today, monkeypatch):
    """LiteLLM's URL, and the index and the two routers behind it."""
    key, settings = today.folder / "gateway.key", tomllib.loads(first_block("toml"))
    key.write_text("k1" * 16)
    settings["tenant"][0]["api_key_file"] = str(key)
    index, engines = today.index(), [today.engine(model=MODEL) for _ in range(2)]
    today.agent(index, [{"url": engine.url} for engine in engines])
    routers = [today.router_of(index, engines, **settings) for _ in range(2)]
    config = (
        first_block("yaml").replace("http://127.0.0.1:8080/", f"{routers[0].url}/").replace("http://127.0.0.1:8081/", f"{routers[1].url}/")
    )
    (today.folder / "litellm.yaml").write_text(config)
    for name, value in {
        "CAIRN_KEY": "k1" * 16,
        "LITELLM_MASTER_KEY": MASTER_KEY,
        **{f"LITELLM_LOCAL_{name}": "True" for name in OFFLINE},
    }.items():
        monkeypatch.setenv(name, value)
    port = Port()
    options = ["--config", str(today.folder / "litellm.yaml"), "--host", port.host, "--port", str(port.number)]
    # LiteLLM logs each request to standard output, which nobody reads here.
    command = ["sh", "-c", 'exec "$@" >&2', "sh", tool("uvx"), "--from", LITELLM, "litellm", *options]
    process = Process("litellm", command, today.folder)
    try:
        wait_until("LiteLLM serves", lambda: chat(f"http://{port}").status == 200, seconds=600, pause=1, ignore=(OSError,))
        yield f"http://{port}", index, routers
    finally:
        process.stop()
        port.release()


def test_trial_switch_failure_and_revocation(today, gateway):
    url, index, routers = gateway
    assert chat(url, "sk-wrong").status >= 400 and chat(routers[0].url, model=MODEL).status == 401
    assert b'"usage"' not in chat(url, stream=True).body
    last = chat(url, stream=True, stream_options={"include_usage": True}).body.split(b"data: ")[-2]
    assert "cached_tokens" in json.loads(last)["usage"]["prompt_tokens_details"]

    done, seen = threading.Event(), set()

    def send():
        while not done.wait(0.05):
            seen.add(chat(url, stream=True).status)

    sender = threading.Thread(target=send)
    sender.start()
    try:
        trial = Trial(today, routers, "random", "--spare", "1", "--duration", "48s", "--slice", "4s", "--margin", "30%")
        assert trial.finish()["verdict"] == "as_good", trial.report()
        assert "now uses" in today.run("policy", MODEL, "kv", "--index", index)
        assert Trial(today, routers, trial, "--duration", "48s").finish()["standby"]["all"]["met"] > 0
        assert "now uses" in today.run("policy", MODEL, "default", "--index", index)
        wait_until("the switch is undone", lambda: pool_of(routers[0])["policy"] == "random")
    finally:
        done.set()
        sender.join()
    assert seen == {200}

    routers[0].role.kill()
    assert {chat(url, stream=stream).status for stream in [False, True] * 20} == {200}
    (today.folder / "gateway.key").write_text("n1" * 16)
    wait_until("the tenant's key is revoked", lambda: chat(url).status != 200)
