"""Tests the paths of a real vLLM engine behind a router. The engine requires an API key.

- For chats, text completions, `/v1/responses` and `/v1/messages`, the sum of predicted cached tokens equals the engine's hit counter within 1 %.
- Other paths are forwarded: embeddings to an error of the engine, `/tokenize` to its result.
- A paused engine gets no requests, and gets them again once it is resumed.
"""

import json
import threading

from events import Events
from processes import MODEL, Cluster, Engine, call, call_json, wait_until, operators

KEY = "key-of-the-engine"
ROUNDS = 4


def bodies(text, question):
    """One request for each path that is routed by cache, with a long common start."""
    user = [{"role": "user", "content": question}]
    return {
        "/v1/chat/completions": {"messages": [{"role": "system", "content": text}, *user], "max_tokens": 4},
        "/v1/completions": {"prompt": text + question, "max_tokens": 4},
        "/v1/responses": {"instructions": text, "input": question, "max_output_tokens": 4, "store": False},
        "/v1/messages": {"system": text, "messages": user, "max_tokens": 4},
        "/invocations": {"messages": [{"role": "system", "content": text}, *user], "max_tokens": 4},
    }


def test_paths_and_pause(start, tmp_path):
    key_file = tmp_path / "key"
    key_file.write_text(KEY)
    engine = start(Engine("engine", tmp_path, arguments=["--api-key", KEY])).wait()
    followed = f'\n[[engine]]\nurl = "{engine.url}"\napi_key_file = "{key_file}"\n'
    keys = f'{operators(tmp_path)}engine_api_key_file = "{key_file}"'
    # A prompt whose token ids are late gets no prediction from the index.
    settings = f"tokenize_budget_ms = 60000\n{keys}"
    cluster = start(Cluster([engine], index=1, routers=1, agent_engines=[followed], router_extra=settings))
    router, events = cluster.wait().router_urls[0], start(Events(cluster))
    headers = {"authorization": f"Bearer {KEY}", "x-cairn-debug": "1"}
    hits = "vllm:prefix_cache_hits_total"
    for path in bodies("", ""):
        predicted, before = 0, engine.metric(hits)
        for number in range(ROUNDS):
            text = f"Rules for {path}: " + " ".join(f"{word} and {word * 7}," for word in range(120))
            body = {"model": MODEL, "temperature": 0, **bodies(text, f"Question {number}?")[path]}
            status, answered, response = call(router + path, body, headers)
            assert status == 200, (path, response)
            predicted += int(answered["x-cairn-overlap"])
            events.settle()
        counted = engine.metric(hits) - before
        assert counted >= 500 and abs(predicted - counted) <= counted / 100, path

    tokenized = call_json(router + "/tokenize", {"model": MODEL, "prompt": "one two"}, headers=headers)
    assert tokenized == call_json(engine.url + "/tokenize", {"model": MODEL, "prompt": "one two"}, headers=headers), tokenized
    status, _, response = call(router + "/v1/embeddings", {"model": MODEL, "input": "one two"}, headers)
    assert status in (400, 404), (status, response)
    assert [call(router + "/v1/models/" + MODEL, headers=sent)[0] for sent in (headers, {})] == [200, 401]
    # vLLM serves this path without its key.
    assert [call(url + "/tokenize", {"model": MODEL, "prompt": "one"})[0] for url in (engine.url, router)] == [200, 401]

    call(engine.url + "/pause", b"")
    state = lambda: call_json(router + "/cairn/status")["workers"][0]  # noqa: E731
    wait_until("the router to notice the pause", lambda: state()["why_not"] == "asleep")
    threading.Timer(2, call, (engine.url + "/resume", b"")).start()
    status, _, response = call(router + "/v1/completions", {"model": MODEL, "prompt": "hi", "max_tokens": 1}, headers)
    assert status == 200, (status, response)
    wait_until("the router to notice the end of the pause", lambda: state()["eligible"])
    assert call(router + "/v1/completions", {"model": MODEL, "prompt": "hi", "max_tokens": 1}, headers)[0] == 200
