"""Servers with OpenAI's API that are neither vLLM nor SGLang. They publish no KV events, so routers follow their own requests."""

import json
import random
import re
import string

import client
import pytest
from llama_server import MODEL, LlamaServer, write_model
from mock_engine import MockEngine, vllm_metrics
from testkit import wait_until

CONVERSATIONS = 8
TURNS = 3


@pytest.fixture(scope="module")
def servers(start, tmp_path_factory):
    model = tmp_path_factory.mktemp("llama") / "tiny.gguf"
    write_model(model)
    started = [start(LlamaServer(model, slots=CONVERSATIONS)) for _ in range(2)]
    wait_until("the servers have loaded the model", lambda: all(server.is_ready() for server in started))
    return started


def chat(router, messages, is_streamed):
    """The worker that has served a chat, and the usage that it reports."""
    body = {"model": MODEL, "messages": messages, "max_tokens": 4, "temperature": 0}
    if is_streamed:
        body |= {"stream": True, "stream_options": {"include_usage": True}}
    response = client.post(f"{router.url}/v1/chat/completions", body, {"x-cairn-debug": "1"})
    assert response.status == 200, response
    last = re.findall(rb"^data: (\{.*)$", response.body, re.MULTILINE)[-1] if is_streamed else response.body
    return response.headers["x-cairn-worker"], json.loads(last)["usage"]


def types_in_console(router):
    return {worker["worker"]: worker["engine"] for worker in client.get(f"{router.url}/cairn/fleet").json()["workers"]}


@pytest.mark.parametrize("has_index", [True, False], ids=["with_index", "router_alone"])
def test_llama_cpp_keeps_conversations_and_passes_doctor(today, servers, has_index):
    if has_index:
        index = today.index()
        today.agent(index, [{"url": server.url} for server in servers])
        router, places = today.router_of(index, servers), ["--index", index]
    else:
        router, places = today.router(servers), ["--index", today.nowhere, *(f"--engine={server.url}" for server in servers)]

    rng = random.Random(has_index)
    chats = [[{"role": "user", "content": "".join(rng.choices(string.ascii_letters, k=600))}] for _ in range(CONVERSATIONS)]
    earlier = {}
    for turn in range(TURNS):
        # In another order each time, so that a router that takes turns would move conversations.
        for number in rng.sample(range(CONVERSATIONS), CONVERSATIONS):
            worker, usage = chat(router, chats[number], is_streamed=number % 2 == 1)
            if turn > 0:
                assert worker == earlier[number][0]
                assert usage["prompt_tokens_details"]["cached_tokens"] >= earlier[number][1]
            earlier[number] = worker, usage["prompt_tokens"]
            chats[number] += [{"role": "assistant", "content": "aaaa"}, {"role": "user", "content": "Go on."}]
    assert len({worker for worker, _ in earlier.values()}) == len(servers)

    # With an age of ten seconds, doctor would say that the router has lost its index.
    assert has_index or router.status()["view"]["age_ms"] == 0
    doctor = json.loads(today.run("doctor", "--json", "--probe", "--router", router.url, *places))
    assert [(found["severity"], found["check"]) for found in doctor["findings"]] == [("note", "generic_server")]
    assert doctor["checked"]["engines"] == len(servers)
    assert set(types_in_console(router).values()) == {"openai-compatible"}
    assert router.status()["pools"][0]["tokens_differ"] == []
    if has_index:
        status = today.run("status", *places)
        assert "openai-compatible" in status and "vllm" not in status.lower()
    assert not [log.name for log in today.folder.glob("*.log") if "vllm" in log.read_text().lower()]


def test_metrics_or_kind_make_a_server_count_as_vllm(today):
    generic, configured = MockEngine(owner="someone"), MockEngine(owner="someone")
    imitation = MockEngine(owner="someone", routes={"/metrics": vllm_metrics()})
    index = today.index()
    today.agent(index, [{"url": generic.url}, {"url": configured.url, "kind": "vllm"}, {"url": imitation.url}])
    router = today.router_of(index, [generic, configured, imitation])

    expected = {generic.url: "openai-compatible", configured.url: "vllm", imitation.url: "vllm"}
    assert {worker["engine_url"]: worker["revision"].split(",")[0] for worker in today.workers(index)} == expected
    today.eventually("the console lists all engines", 0, lambda: len(types_in_console(router)) == len(expected))
    assert types_in_console(router) == {f"{url}#0": name for url, name in expected.items()}
    findings = json.loads(today.run("doctor", "--json", "--index", index, "--router", router.url))["findings"]

    def checks(engine):
        return {found["check"] for found in findings if {engine.url, f"{engine.url}#0"} & set(found["where"])}

    assert checks(generic) == {"generic_server"}
    assert checks(imitation) == {"events_off", "missing_metric"}
