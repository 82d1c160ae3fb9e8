"""A request gets the model that it named, or an error: after an engine's change, on a server with several models, and after retirement."""

import json
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import client
import pytest
from mock_engine import MockEngine, Reply
from test_names import WAITS, ask, await_waiting, listed, tenant, values
from testkit import HANG_SECONDS, wait_until

# The registration stays as it is, as if the index were down.
LATE_AGENT = {"poll": {"discovery_interval_ms": 600_000}}


def under_any_name(*models):
    """An engine that ignores a request's `model`, as SGLang does."""
    engine = MockEngine(*models)
    engine.routes["/v1/completions"] = lambda _: Reply(200, {"by": next(iter(engine.models))})
    return engine


def ollama(*models):
    """Lists the newest model first, adds the default tag, and ignores the case of keys, as Go does."""
    server = MockEngine(*models, owner="library")

    def complete(request):
        name = {key.lower(): value for key, value in request.json().items()}.get("model", "")
        name = name if ":" in name else f"{name}:latest"
        return Reply(200, {"by": name}) if name in server.models else Reply(404, {"error": {"message": f"model '{name}' not found"}})

    server.routes["/v1/completions"] = complete
    return server


def answerer(router, model, key=None, **more):
    response = ask(router, model, key, **more)
    return response.json()["by"] if response.status == 200 else response.status


def behind_late_agent(bed, engines, **settings):
    index = bed.index()
    bed.agent(index, [{"url": engine.url} for engine in engines], **LATE_AGENT)
    router = bed.router_of(index, engines, **settings)
    time.sleep(1)  # The agent repeats its first discovery once the engine is up.
    return router


@pytest.mark.parametrize("others", [0, 1])
def test_new_model_never_answers_for_the_old(today, others):
    engines = [under_any_name("old") for _ in range(1 + others)]
    (limited, limited_key), (free, key) = tenant(today, "a", models=["old"]), tenant(today, "b")
    router = behind_late_agent(today, engines, tenant=[limited, free], pool=[{"name": "old", "aliases": ["gpt"]}], policy="round-robin")
    engines[0].models = {"new": None}
    wait_until("the new model is served", lambda: answerer(router, "new", key) == "new")
    assert {answerer(router, name, key) for name in ("old", "gpt") * 3} == {"old" if others else 503}
    assert answerer(router, "new", limited_key) == 403


def test_queued_request_never_reaches_the_new_model(today):
    engine, release = MockEngine("old"), threading.Event()
    engine.routes["/v1/completions"] = lambda _, engine=engine: release.wait(HANG_SECONDS) and Reply(200, {"by": "any"})
    router = today.router([], engine=[{"url": engine.url, "pool": "chat"}])
    router.wait_for([engine])
    wait_until("the old model is known", lambda: "old" in listed(router))
    with ThreadPoolExecutor(4) as clients:
        responses = clients.map(lambda number: ask(router, "old", prompt=[number] * 20_000).status, range(4))
        wait_until("some are queued", lambda: 0 < len(engine.completions()) == 4 - sum(values(router, "queue_requests", "chat")) < 4)
        engine.models = {"new": None}
        wait_until("the new model is known", lambda: "new" in listed(router))
        sent = len(engine.completions())
        release.set()
        assert sorted(responses) == [200] * sent + [503] * (4 - sent)
    assert ask(router, "chat").status == 200 and engine.completions()[-1].json()["model"] == "new"


@pytest.mark.parametrize("has_index", [False, True])
def test_models_of_one_server_stay_apart(today, has_index):
    server = ollama("large:70b", "small:latest")
    (limited, limited_key), (free, key) = tenant(today, "a", models=["small"]), tenant(today, "b")
    shared = [{"name": "small:latest", "ignored_salt": "accept"}]
    router = (behind_late_agent if has_index else type(today).router)(today, [server], tenant=[limited, free], pool=shared)
    assert listed(router, limited_key) == {"small:latest"}
    assert [answerer(router, name, limited_key) for name in ("small", "small:latest", "large:70b")] == ["small:latest"] * 2 + [403]
    assert answerer(router, "small", limited_key, Model="large:70b") == 403
    assert router.complete({"prompt": "a"}, limited_key).status == 403
    assert client.get(f"{router.url}/v1/models/small:latest", key).json()["root"] == "small:latest"
    del server.models["large:70b"]
    wait_until("the removal is known", lambda: "large:70b" not in listed(router, key))
    assert answerer(router, "large:70b", key) in (404, 503)
    server.models = {"new:latest": None, **server.models}
    wait_until("the new model is served", lambda: answerer(router, "new", key) == "new:latest")
    assert [answerer(router, name, limited_key) for name in ("small", "new")] == ["small:latest", 403]


def remembering(bed, name):
    """The data directory of a router that has seen the model `gone` with a second name and an adapter."""
    folder, now = bed.folder / name, int(time.time() * 1_000) - 60_000
    folder.mkdir()
    models = {"gone": ["gone", now], "chat": ["gone", now], "cold": ["cold", now]}
    adapters = {"gone": {"sql": ['{"lora_name":"sql","lora_path":"/sql"}', now]}}
    (folder / "memory.json").write_text(json.dumps({"version": 1, "models": models, "adapters": adapters}))
    return str(folder)


def retire(bed, router, model):
    command = [bed.program, "retire", model, "--router", router.url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    return done.returncode, done.stdout + done.stderr


def test_retired_model_ends_its_waits_on_all_routers(today):
    index, engine = today.index(), MockEngine()
    today.agent(index, [{"url": engine.url}])
    settings = {"queue": WAITS, "pool": [{"name": "cold"}]}
    first, other = (today.router_of(index, [engine], data_dir=remembering(today, name), **settings) for name in "ab")
    for model, remedy in [("m", "still registered"), ("cold", "delete that section"), ("sql", "adapter"), ("typo", "no such model")]:
        code, said = retire(today, first, model)
        assert code == 1 and remedy in said, said
    with ThreadPoolExecutor(1) as clients:
        waiting = clients.submit(ask, other, "gone")
        await_waiting(other, 1)
        assert retire(today, first, "chat") == (0, "retired chat, gone, sql; requests now get status 404\n")
        assert waiting.result().status == 404
    for router in (first, other):
        assert [ask(router, name).status for name in ("gone", "chat", "sql", "m")] == [404, 404, 404, 200]
        assert not values(router, "engines_needed", 'pool="gone"')
    wait_until("the file lacks the model", lambda: "gone" not in json.loads((today.folder / "b/memory.json").read_text())["models"])


def test_model_that_left_the_list_of_engines_is_forgotten(today):
    router = today.router([MockEngine()], data_dir=remembering(today, "a"), queue=WAITS, pool=[{"name": "cold"}])
    assert [ask(router, name).status for name in ("gone", "chat", "sql")] == [404] * 3
    assert not values(router, "engines_needed", 'pool="gone"') and listed(router) == {"m", "cold"}
