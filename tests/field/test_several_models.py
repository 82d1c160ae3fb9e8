"""Follows docs/models.md with simulated engines."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import client
from test_names import ask, await_waiting, last_targets, listed, problems
from testbed import Router
from testkit import HANG_SECONDS, wait_until

PAGE = (Path(__file__).parents[2] / "docs/models.md").read_text()
EVENTS = {"events": {"endpoint": "tcp://127.0.0.1:0", "replay_endpoint": "tcp://127.0.0.1:0"}}
MODELS = {
    "large": EVENTS,
    "small": EVENTS,
    "vision": EVENTS,
    "coder": {**EVENTS, "adapters": [{"name": "sql", "path": "/sql"}]},
    "embed": {"cache": {"prefix_caching": False}, "events": {"enabled": False}},
}


def test_page_sets_up_five_models_and_two_teams(today, monkeypatch):
    monkeypatch.chdir(today.folder)
    engines = [today.engine(model=name, **settings) for name, settings in MODELS.items()]

    def local(text):
        return re.sub(r"http://gpu-(\d):8000", lambda host: engines[int(host[1]) - 1].url, text)

    def shell(script):
        return subprocess.check_output(["bash", "-ec", local(script)], text=True, timeout=HANG_SECONDS)

    config, start, scaler = re.findall(r"```\w+\n(.*?)```", PAGE.replace("/etc/cairn", str(today.folder / "etc")), re.S)
    Path("router.toml").write_text(config)
    arguments = local(shell(start.replace("cairn up", "echo up"))).split()
    up = json.loads(today.start("up", [*arguments, "--port", "0", "--json"]).first_line())
    router = Router(SimpleNamespace(ready={"http": up["routers"][0]}))
    monkeypatch.setenv("CAIRN_OPERATOR_TOKEN_FILE", up["operator_token_file"])
    today.act_as_operator(router.url, Path(up["operator_token_file"]).read_text().strip())
    router.wait_for(engines)
    support, research = ({"x-api-key": Path(f"etc/{team}.key").read_text().strip()} for team in ("support", "research"))

    def is_clean():
        report = json.loads(today.run("doctor", "--json", "--index", up["index"][0], "--router", router.url))
        print(report)
        return all(each["severity"] == "note" and each["check"] != "unmatched_setting" for each in report["findings"])

    wait_until("doctor is clean", is_clean, pause=0.5)
    assert listed(router, support) == {"assistant", "large", "embed"} and listed(router, research) == {*MODELS, "assistant", "sql"}
    assert ask(router, "assistant", support).json()["model"] == "assistant"
    assert [last_targets(router)[key] for key in ("class_name", "ttft_ms", "tpot_ms")] == ["interactive", 2_000, 50]
    assert [ask(router, "vision", key).status for key in (support, research)] == [403, 200]
    assert client.post(f"{router.url}/v1/embeddings", {"model": "embed", "input": "a"}, support).status == 200

    alias = 'aliases = ["assistant"]\n'
    Path("router.toml").write_text(config.replace(alias, "") + f'[[pool]]\nname = "small"\n{alias}')

    def has_moved():
        assert ask(router, "assistant", support).status == 200
        return "small" in listed(router, support)

    wait_until("the alias moves", has_moved)

    scaler = scaler.replace("http://127.0.0.1:8080", router.url)
    shell(scaler)
    wait_until("the idle engine sleeps", lambda: problems(router, "no_engine"))
    wait_until("doctor is still clean", is_clean, pause=0.5)
    with ThreadPoolExecutor() as clients:
        waiting = clients.submit(ask, router, "sql", research, stream=True)
        await_waiting(router, 1)
        shell(scaler)
        assert waiting.result().status == 200 and b"error" not in waiting.result().body
