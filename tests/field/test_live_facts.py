"""Engines whose weights and adapters change while they run, and prompts that only they can judge."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from client import get, post
from faulty_engine import CHAT, RESPONSES, FaultyEngine, body
from mock_engine import MockEngine, Reply, sglang
from predictions import tokens
from testkit import ROOT, Port

# Only a request can cause a check within a test.
NEVER = {"health_check_interval_ms": 600_000}


def load(place, name, path):
    post(f"{place.url}/v1/unload_lora_adapter", {"lora_name": name})
    assert post(f"{place.url}/v1/load_lora_adapter", {"lora_name": name, "lora_path": path}).status == 200


def paths(engines):
    return [card["root"] for engine in engines for card in get(f"{engine.url}/v1/models").json()["data"] if card["id"] == "policy"]


@pytest.mark.parametrize("has_agent", [True, False])
def test_splits_follow_the_present_weights(today, has_agent):
    def half(role, started):
        engine = sglang(disaggregation_mode=role, weight_version=started)
        engine.weights = "2"
        engine.routes["/model_info"] = lambda _: Reply(200, {"model_path": "/models/m", "weight_version": engine.weights})
        return engine

    engines, request = [half("prefill", "1"), half("decode", "2")], {"model": "m", "prompt": tokens(1, 600)}
    if has_agent:
        today.agent(index := today.index(), [{"url": engine.url} for engine in engines], poll={"discovery_interval_ms": 600_000})
    router = today.router_of(index, engines) if has_agent else today.router(engines, ["prefill", "decode"])
    assert router.complete(request).status == 200
    engines[0].weights = "3"
    today.eventually("no KV moves between versions", 0, lambda: router.complete(request).status == 503)
    engines[1].weights = "3"
    assert router.complete(request).status == 200


def test_new_adapter_is_found_with_its_first_request(today):
    engines = [today.engine(), today.engine()]
    router = today.router(engines, **NEVER)
    for number, engine in enumerate(engines):
        load(engine, f"step-{number}", "/adapters/a")
        assert router.complete({"model": f"step-{number}", "prompt": "a"}).status == 200
    load(engines[0], "listed", "/adapters/a")
    assert get(f"{router.url}/v1/models/listed").status == 200


def test_requests_follow_an_adapter_that_has_moved(today):
    engines, request = [today.engine(), today.engine()], {"model": "policy", "prompt": "a"}
    router = today.router(engines, **NEVER)
    for engine in engines:
        load(engine, "policy", "/adapters/a")
        assert router.complete(request).status == 200
        post(f"{engine.url}/v1/unload_lora_adapter", {"lora_name": "policy"})
    assert router.complete(request).status == 404


def test_new_adapter_in_lora_path_is_found(today):
    engines = [sglang() for _ in range(3)]
    router = today.router(engines, policy="round-robin", **NEVER)
    for engine in engines:
        refusal = Reply(400, {"error": {"message": "Got LoRA adapter that has never been loaded: policy"}})
        engine.routes["/generate"] = lambda _, own=engine, no=refusal: Reply(200, {"text": "a"}) if "policy" in own.models else no

    def statuses():
        return {post(f"{router.url}/generate", {"input_ids": [7], "lora_path": "policy"}).status for _ in range(3)}

    assert statuses() == {400}
    engines[2].models = {"m": None, "policy": "m"}
    assert statuses() == {200}


def test_flood_of_unknown_models_causes_few_readings(today):
    engine = MockEngine()
    router, began = today.router([engine], **NEVER), time.monotonic()
    with ThreadPoolExecutor(50) as clients:
        assert set(clients.map(lambda number: router.complete({"model": f"x{number}", "prompt": "a"}).status, range(300))) == {404}
    assert sum(request.path == "/v1/models" for request in engine.seen) <= 4 * (time.monotonic() - began) + 3


class Probed(MockEngine):
    """Counts the requests for names that it lacks. Like vLLM, a strict engine rejects them."""

    def __init__(self, model="m", adapters=0, is_strict=True):
        super().__init__(model)
        self.probes, self.is_strict = 0, is_strict
        for number in range(adapters):
            self.add_adapter(f"customer-{number}", model)

    def intercept(self, request):
        if request.path != "/v1/completions" or request.json()["model"] in self.models:
            return None
        self.probes += 1
        return self.complete(request) if self.is_strict else None


def lists_read(engines):
    return sum(request.path == "/v1/models" for engine in engines for request in engine.seen)


@pytest.mark.parametrize("route", ["completion", "card"])
def test_missing_name_is_looked_for_once_in_a_large_fleet(today, route):
    engines = [Probed(adapters=1_000), Probed()]
    router = today.router(engines, **NEVER)

    def status(name):
        return (router.complete({"model": name, "prompt": "a"}) if route == "completion" else get(f"{router.url}/v1/models/{name}")).status

    assert status("retired") == 404
    before = lists_read(engines)
    assert {status("retired") for _ in range(10)} == {404}
    # On a busy machine, the first reading may end after its request.
    assert lists_read(engines) <= before + len(engines)
    engines[1].add_adapter("new", "m")
    assert status("new") == 200


@pytest.mark.parametrize(("models", "adapters"), [(40, 0), (1, 2_000)])
def test_costly_probes_for_a_missing_name_are_not_repeated(today, models, adapters):
    engines = [Probed(f"model-{number}", adapters, is_strict=False) for number in range(models)]
    router, began = today.router(engines, **NEVER), time.monotonic()
    assert {router.complete({"model": "retired", "prompt": "a"}).status for _ in range(10)} == {404}
    assert 1 <= engines[0].probes <= 1 + time.monotonic() - began


def test_restarted_engine_gets_the_later_adapter(today):
    ports, first = [Port(), Port()], [{"name": "policy", "path": "/adapters/v1"}]
    engines = [today.engine(listen=str(port), adapters=first) for port in ports]
    router = today.router(engines)
    load(router, "policy", "/adapters/v2")
    engines[1].role.kill()
    today.eventually("the router notices", 10, lambda: not router.reaches(engines))
    today.engine(listen=str(ports[1]), adapters=first)
    today.eventually("both have the second version", 4, lambda: paths(engines) == ["/adapters/v2"] * 2)


def test_adapter_that_is_replaced_on_an_engine_stays(today):
    engines = [today.engine(), today.engine()]
    router = today.router(engines)
    load(router, "policy", "/adapters/v2")
    assert router.complete({"model": "policy", "prompt": "a"}).status == 200
    load(engines[0], "policy", "/adapters/v3")
    today.eventually("the finding", 0, lambda: "adapter_versions" in str(router.status()["findings"]), pause=1)
    served = {router.complete({"model": "policy", "prompt": str(at)}, {"x-cairn-debug": "1"}).headers["x-cairn-worker"] for at in range(8)}
    assert served == {f"{engines[0].url}#0"}
    assert paths(engines) == ["/adapters/v3", "/adapters/v2"]


def test_prompts_that_the_engine_shortens_reach_it(today):
    text, ids = "stone " * 40_000, tokens(1, 40_000)
    router = today.router([FaultyEngine()], tokenizer=str(ROOT / "crates/tokens/assets"), tokenize_budget_ms=60_000)
    for keep in (512, -1):
        for path, request in [("/v1/completions", {"prompt": text}), ("/v1/completions", {"prompt": [ids, ids]}), (CHAT, body(CHAT, text))]:
            assert post(router.url + path, request | {"truncate_prompt_tokens": keep}).status == 200
    assert post(router.url + RESPONSES, body(RESPONSES, text, truncation="auto")).status == 200
    assert router.complete({"prompt": ids}).status == 400
    assert today.router([sglang(allow_auto_truncate=True)]).complete({"prompt": ids}).status == 200
