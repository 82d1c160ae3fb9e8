"""The real coding agents, with the settings of docs/coding-agents.md, on paced vLLM and on the quick start's simulated engines."""

import json
import os
import re
import shlex
import subprocess
import tomllib

import client
import pytest
from paced_engines import MODEL, Deployment, Engine
from testbed import Testbed
from testkit import CACHE, HANG_SECONDS, ROOT, Port, Role, cairn_binary, wait_until

pytestmark = [pytest.mark.soak, pytest.mark.part("coding-agents")]

PROGRAMS = CACHE / "agents/node_modules/.bin"
PAGE = (ROOT / "docs/coding-agents.md").read_text()
COSTS = {"step_base_s": 0.001, "prefill_token_s": 1e-6, "prefill_pair_s": 0, "decode_sequence_s": 0, "decode_context_s": 0}
# The commands for a first turn and for the next one.
AGENTS = {
    "Claude Code": ("claude -p Hello", "claude -p --continue Again"),
    "Codex": ("codex exec --skip-git-repo-check Hello", "codex exec --skip-git-repo-check resume --last Again"),
    "opencode": ("opencode run --title Test Hello", "opencode run --continue Again"),
}


def blocks(title, url="", model=MODEL):
    """The code blocks of a section."""
    section = PAGE.split(f"\n## {title}\n")[1].split("\n## ")[0]
    section = section.replace("http://127.0.0.1:8080", url).replace("my-model", model)
    return re.findall(r"```\w[^\n]*\n(.*?)```", section, re.DOTALL)


@pytest.fixture(scope="module", autouse=True)
def need_agents():
    if not (PROGRAMS / "claude").exists():
        pytest.skip("the coding agents aren't installed; run tests/paced/setup_agents.sh")


@pytest.fixture(scope="module")
def on_vllm(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vllm")
    # Paced engines never end an output by themselves.
    flags = [*shlex.split(blocks("Engines")[0])[3:], '--override-generation-config={"max_new_tokens":30}']
    events = Port()
    flags.append("--kv-events-config=" + json.dumps({"enable_kv_cache_events": True, "endpoint": f"tcp://*:{events.number}"}))
    events.release()
    engine = Engine("vllm", Deployment(COSTS, 400_000, block_size=64, arguments=flags), "engine", folder)
    try:
        engine.wait()
        with Testbed(cairn_binary(), cairn_binary(), folder) as bed:
            settings = tomllib.loads(blocks("Claude Code")[0]) | {"tokenize_budget_ms": 30_000}
            router = bed.cluster([engine], [{"events": {"endpoint": f"tcp://127.0.0.1:{events.number}"}}], **settings)
            wait_until("the router has compared its ids", lambda: "token ids " in router.status()["pools"][0]["tokenizer"])
            yield router.url, MODEL
    finally:
        engine.stop()


@pytest.fixture(scope="module")
def on_quick_start(start):
    return start(Role("up", "--port", "0", "--sim-speed", "20")).ready["routers"][0], "cairn-demo"


def run_agent(agent, url, model, home):
    """Runs two turns."""
    script = ""
    if agent == "Claude Code":
        script = blocks(agent, url)[1]
        if model != MODEL:
            script += re.search(r"`(export ANTHROPIC_MODEL.*)`", PAGE)[1].replace("my-model", model) + "\n"
    else:
        file = home / {"Codex": ".codex/config.toml", "opencode": "opencode.json"}[agent]
        file.parent.mkdir(exist_ok=True)
        file.write_text(blocks(agent, url, model)[0])

    # The agents must reach nothing but the router.
    nowhere = Port()
    environment = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "HOME": str(home), "CAIRN_KEY": "any"}
    environment |= {"HTTPS_PROXY": f"http://{nowhere}", "NO_PROXY": "127.0.0.1", "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}
    for command in AGENTS[agent]:
        done = subprocess.run(
            ["bash", "-ec", script + command],
            cwd=home,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=HANG_SECONDS,
            check=False,
        )
        print(done.stdout, done.stderr)
        # A paced engine's output ends only at its limit, and Codex prints no such output as its result.
        assert done.stdout.strip() or "reason: max_output_tokens" in done.stderr, command
    nowhere.release()


@pytest.mark.parametrize("agent", AGENTS)
@pytest.mark.parametrize("fleet", ["on_vllm", "on_quick_start"])
def test_second_turn_has_exact_ids_and_a_hit(request, tmp_path, fleet, agent):
    url, model = request.getfixturevalue(fleet)
    run_agent(agent, url, model, tmp_path)

    last = client.get(f"{url}/cairn/decisions?limit=1").json()["decisions"][0]
    assert (last["key_source"], last["degraded"]) == ("exact", None)
    command = [cairn_binary(), "explain", "--session", last["session_hash"], "--json", "--router", url]
    turns = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)["turns"]
    assert len(turns) >= 2 and {turn["request"]["status"] for turn in turns} == {200}, turns
    assert turns[-1]["predicted_cached_tokens"] > 0.9 * turns[-1]["tokens"] > 5_000, turns

    # The router compares its count of each prompt with the engine's.
    assert not client.get(f"{url}/cairn/status").json()["pools"][0]["tokens_differ"]
