"""Pools whose engines differ or change, and the routes of today's engines."""

import json

import pytest
from client import get, post, send
from mock_engine import MockEngine, Reply
from predictions import tokens
from testkit import Port

OTHER_TEMPLATE = "{% for m in messages %}[{{ m.role }}] {{ m.content }}\n{% endfor %}[assistant] "


def restart(bed, engine, **settings):
    engine.role.kill()
    return bed.engine(listen=engine.url.removeprefix("http://"), **settings)


def test_limits_follow_a_rolling_update(today):
    ports = [Port(), Port()]
    engines = [today.engine(listen=str(port), max_model_len=2_048) for port in ports]
    index = today.index()
    today.agent(index, [{"url": engine.url} for engine in engines])
    router = today.router_of(index, engines)
    long = [{"prompt": tokens(seed, length), "max_tokens": most} for seed in range(4) for length, most in [(4_000, 1), (2_000, 100)]]
    assert router.complete(long[0]).status == 400
    for engine in engines:
        restart(today, engine, max_model_len=8_192)
        today.eventually("a long prompt is served", 0, lambda: router.complete(long[0]).status == 200)
        assert [router.complete(body).status for body in long] == [200] * 8
    assert today.router_of(index, engines).complete(long[0]).status == 200


def test_second_turns_hit_on_engines_with_either_template(today):
    ports = [Port() for _ in range(3)]
    engines = [today.engine(listen=str(port)) for port in ports]
    router = today.cluster(engines, tokenize_budget_ms=2_000)

    def hits(round_):
        found = 0
        for number in range(12):
            messages = [{"role": "user", "content": f"{round_} {number} " + "stone river path " * 100}]
            for _ in range(2):
                response = post(f"{router.url}/v1/chat/completions", {"model": "m", "messages": messages, "max_tokens": 2}).json()
                messages += [response["choices"][0]["message"] | {"tool_calls": None}, {"role": "user", "content": "And then?"}]
            found += response["usage"]["prompt_tokens_details"]["cached_tokens"] > 200
        return found

    for step, engine in enumerate(engines):
        restart(today, engine, chat_template=OTHER_TEMPLATE)
        rounds = iter(range(step * 1_000, step * 1_000 + 1_000))
        today.eventually("status names the difference", 0, lambda: router.reaches(engines) and router.status()["pools"][0]["tokens_differ"])
        today.eventually("all second turns hit", 0, lambda rounds=rounds: hits(next(rounds)) == 12)
        today.eventually("findings follow", 0, lambda step=step: ("mixed_tokens" in json.dumps(router.status()["findings"])) == (step < 2))


def test_name_is_served_by_all_pools_that_have_it(today):
    first, second = today.engine(model="a"), today.engine(model="c", other_names=["a"])
    router = today.cluster([first, second], policy="round-robin")
    workers = {router.complete({"model": "a", "prompt": "hi"}, {"x-cairn-debug": "1"}).headers["x-cairn-worker"] for _ in range(4)}
    assert len(workers) == 2
    first.role.kill()
    assert [router.complete({"model": "a", "prompt": "hi"}).status for _ in range(4)] == [200] * 4


def test_adapter_stays_loaded_until_it_is_unloaded(today):
    port = Port()
    engine = today.engine(listen=str(port))
    index = today.index()
    today.agent(index, [{"url": engine.url}])
    first, other = today.router_of(index, [engine]), today.router_of(index, [engine])
    assert post(f"{first.url}/v1/load_lora_adapter", {"lora_name": "sql", "lora_path": "/sql"}).json()["kept_loaded"]
    engine = restart(today, engine)
    today.eventually("the adapter is back", 0, lambda: other.complete({"model": "sql", "prompt": "hi"}).status == 200)
    today.eventually("it is unloaded", 0, lambda: post(f"{other.url}/v1/unload_lora_adapter", {"lora_name": "sql"}).status == 200)
    today.eventually(
        "both routers forget it", 0, lambda: {r.complete({"model": "sql", "prompt": "hi"}).status for r in (first, other)} == {404}
    )


def test_known_model_without_engines_is_unavailable(today):
    port = Port()
    engine = today.engine(listen=str(port), model="old")
    router = today.router([engine])
    restart(today, engine, model="new")
    today.eventually("the new model is served", 0, lambda: router.complete({"model": "new", "prompt": "hi"}).status == 200)
    response = router.complete({"model": "old", "prompt": "hi"})
    assert (response.status, response.headers["retry-after"]) == (503, "1")
    assert 'cairn_router_no_engine_total{pool="old"} 1' in get(f"{router.url}/metrics").body.decode()
    assert router.complete({"model": "never", "prompt": "hi"}).status == 404


def test_stored_response_is_found_at_once_by_any_router(today):
    lookups = []

    def engine_of(model):
        engine = MockEngine(model)

        def respond(request):
            body = request.json()
            lookups.append(body.get("previous_response_id"))
            if lookups[-1] and f"/v1/responses/{lookups[-1]}" not in engine.routes:
                return Reply(404, {})
            engine.routes[f"/v1/responses/{body['request_id']}"] = lambda _: Reply(200, {"model": model})
            return Reply(200, {"id": body["request_id"]})

        engine.routes["/v1/responses"] = respond
        return engine

    engines = [engine_of(model) for model in "aaabbb"]
    first, other = today.router(engines), today.router(engines[::-1])
    for model in "ab" * 5:
        stored = post(f"{first.url}/v1/responses", {"model": model, "input": "hi"}).json()["id"]
        assert post(f"{other.url}/v1/responses", {"model": model, "input": "and?", "previous_response_id": stored}).status == 200
        assert get(f"{other.url}/v1/responses/{stored}").json() == {"model": model}
    assert len(lookups) == 20
    own = post(f"{first.url}/v1/responses", {"model": "b", "input": "hi", "request_id": "resp_own"}).json()["id"]
    assert (own, get(f"{other.url}/v1/responses/resp_own").status) == ("resp_own", 200)


def test_tenants_can_neither_administer_engines_nor_name_addresses(today):
    seen = []
    engine = MockEngine("m")
    for path in ("/v1/fault_tolerance/apply", "/v1/completions", "/inference/v1/generate"):
        engine.routes[path] = lambda request: (seen.append(request), Reply(200, {}))[1]
    key = today.folder / "key"
    key.write_text("key-of-a-tenant-0123456789abcdef0123456789")
    router = today.router([engine], tenant=[{"name": "t", "api_key_file": str(key)}])
    headers = {"authorization": f"Bearer {key.read_text()}"}
    for path in ("/v1/fault_tolerance/apply", "/v1/%66ault_tolerance%2Fapply"):
        assert post(router.url + path, {}, headers).status == 403
    assert send("POST", f"{router.url}/inference/v1/generate", b'{"cache_salt":"x","a":NaN}', headers).status == 200
    assert seen.pop().json()["cache_salt"] != "x"
    addresses = ["x-prefiller-host-port", "x-encoder-hosts-ports", "x-kv-cache-source-host-port", "x-data-parallel-host-port"]
    assert router.complete({"prompt": "hi"}, headers | dict.fromkeys(addresses, "127.0.0.1:1")).status == 200
    assert [request.path for request in seen] == ["/v1/completions"] and not any(name in seen[0].headers for name in addresses)


def test_only_harmless_headers_of_llm_d_reach_engines(today):
    engine = MockEngine("m")
    harmless = {"x-llm-d-inference-objective": "chat", "x-llm-d-slo-ttft-ms": "500"}
    others = ["X-LLM-D-Prefiller-Host-Port", "x-llm-d-kv-cache-source-host-port", "x-llm-d-slo-not-invented-yet"]
    assert today.router([engine]).complete({"prompt": "hi"}, harmless | dict.fromkeys(others, engine.url)).status == 200
    assert {name: value for name, value in engine.completions()[-1].headers.items() if "llm-d" in name.lower()} == harmless


def test_sglang_gets_its_admin_key_for_adapters(today):
    engine = MockEngine("m", owner="sglang")
    engine.routes["/load_lora_adapter"] = lambda request: Reply(200 if request.headers["authorization"] == "Bearer admin" else 403, {})
    key, adapter = today.folder / "admin", {"lora_name": "sql", "lora_path": "/sql"}
    key.write_text("admin")
    assert b"engine_admin_key_file" in post(f"{today.router([engine]).url}/load_lora_adapter", adapter).body
    assert post(f"{today.router([engine], engine_admin_key_file=str(key)).url}/load_lora_adapter", adapter).status == 200


@pytest.mark.parametrize(("options", "events"), [(None, 1), ({}, 1), ({"include_usage": False}, 0)])
def test_default_usage_event_reaches_the_client(today, options, events):
    engine = today.engine(events={"event_format": "sglang-0.5.23"}, responses={"default_include_usage": True})
    response = today.router([engine]).complete({"prompt": "hi", "stream": True, "stream_options": options})
    assert response.body.count(b'"choices":[]') == events, response


def test_path_of_an_engines_url_is_kept(today):
    engine = MockEngine("m")
    engine.routes = {f"/team/llm{path}": route for path, route in engine.routes.items()}
    engine.url += "/team/llm"
    assert today.router([engine]).complete({"model": "m", "prompt": "hi"}).status == 200
