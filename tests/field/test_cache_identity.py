"""What decides a block's bytes is in its salt wherever blocks can meet, and nothing is salted or rejected without such a cause."""

import json

import client
import pytest
from caching_engine import COMPLETIONS, SENDER, UNSALTED, CachingEngine
from client_names import key_of, tenants
from mock_engine import MockEngine, Reply
from other_router import OtherRouter, checks
from predictions import tokens
from roles import toml
from testkit import Port, wait_until

BODY = {"model": "m", "prompt": "hello"}
OFF = {"events": "off"}
NAMED = {**OFF, "revision": "v1"}
CHAT, RESPONSES = "/v1/chat/completions", "/v1/responses"


def use(router, engines, path=COMPLETIONS, headers=None, **members):
    """What the engine that serves a request has done."""
    before = [len(engine.uses) for engine in engines]
    response = client.post(router.url + path, BODY | members, headers)
    assert response.status == 200, response
    [found] = [engine.uses[-1] for engine, count in zip(engines, before, strict=True) if len(engine.uses) > count]
    return found


def salts(router, engines):
    """The salt of each engine, from a router that takes them in turns."""
    wait_until("each engine has served", lambda: use(router, engines) and all(engine.uses for engine in engines), pause=0)
    return [engine.uses[-1].salt for engine in engines]


def start(bed, engines, has_agent, section=OFF, **settings):
    if has_agent:
        return bed.cluster(engines, [section] * len(engines), **settings)
    own = {key: value for key, value in section.items() if key != "events"}
    router = bed.router([], engine=[{"url": engine.url, **own} for engine in engines], **settings)
    wait_until("the router has read the engines", lambda: router.reaches(engines) and is_read(engines))
    return router


def is_read(engines):
    return all(sum(request.path in ("/health", "/ping") for request in engine.seen) > 2 for engine in engines)


def code(response):
    return response.json()["error"]["code"] if response.status != 200 else 200


def load(router, **members):
    return client.post(f"{router.url}/v1/load_lora_adapter", {"lora_name": "x", "lora_path": "/x", **members}).status


@pytest.mark.parametrize("has_agent", [True, False])
@pytest.mark.parametrize("family", ["vllm", "sglang"])
def test_unnamed_weights_share_blocks_only_within_a_run(today, family, has_agent):
    store = {}
    engines = [CachingEngine(family, store) for _ in range(2)]
    router = start(today, engines, has_agent, policy="round-robin")
    first = salts(router, engines)
    assert None not in first and first[0] != first[1]
    assert use(router, engines).is_hit
    report = today.run("doctor", "--router", router.url, "--index", today.nowhere)
    assert "[weights_unnamed]" in report and "cairn up --revision" in report

    engines[0].restart([router], weights="new", uses=[])
    assert salts(router, engines)[0] not in first
    assert all(each.used == each.right for engine in engines for each in engine.uses)


@pytest.mark.parametrize(("family", "has_agent"), [("vllm", True), ("vllm", False), ("sglang", True)])
def test_all_routers_have_one_salt_for_a_run(today, family, has_agent):
    engine, index = CachingEngine(family, {}), today.index()
    agent = today.agent(index, [{"url": engine.url, **OFF}]) if has_agent else None
    routers = [today.router_of(index, [engine]) if has_agent else today.router([engine]) for _ in range(2)]

    def common_salt():
        found = {use(router, [engine]).salt for router in routers}
        return len(found) == 1 and found.pop()

    before = wait_until("the routers agree", common_salt)
    # A real engine takes longer to start than the agent to notice.
    engine.is_down = True
    wait_until("the agent has noticed", lambda: not agent or "engine is down" in agent.text())
    engine.restart(routers)
    assert wait_until("the routers agree again", common_salt) != before


def test_run_changes_while_the_agent_is_down(today):
    engine, index = CachingEngine("sglang", {}), today.index()
    agent = today.agent(index, [{"url": engine.url, **OFF}])
    router = today.router_of(index, [engine])
    use(router, [engine])
    agent.kill()
    engine.restart([router], weights="new")
    assert not use(router, [engine]).is_hit


def test_index_finds_the_blocks_of_a_run(today):
    engines = [today.engine() for _ in range(2)]
    router = today.cluster(engines, [{"unindexed_store": True}] * 2)
    body = {"model": "m", "prompt": tokens(1, 65), "max_tokens": 1}
    assert router.complete(body).status == 200
    wait_until("one engine has the prompt", lambda: sorted(row["gpu_tokens"] for row in router.explain(body)["candidates"]) == [0, 64])
    assert all(each.complete(body).json()["usage"]["prompt_tokens_details"]["cached_tokens"] == 0 for each in engines)


@pytest.mark.parametrize(
    ("section", "stores", "layouts", "count"),
    [(OFF, "both", "11", 1), (OFF, "prefill", "21", 1), (NAMED, "prefill", "21", 1), (NAMED, "both", "11", 1), (NAMED, "both", "21", 2)],
)
def test_both_roles_get_one_salt_unless_they_store_other_bytes(today, section, stores, layouts, count):
    store = {}
    engines = [CachingEngine("sglang", store), CachingEngine("sglang", store if stores == "both" else None)]
    for engine, mode, layout in zip(engines, ("prefill", "decode"), layouts, strict=True):
        engine.info, engine.layout = {"disaggregation_mode": mode}, layout
    router = today.cluster(engines, [section] * 2)
    assert router.complete(BODY).status == 200
    wait_until("both roles have the request", lambda: all(engine.uses for engine in engines))
    found = {engine.uses[-1].salt for engine in engines}
    assert None not in found and len(found) == count


@pytest.mark.parametrize("has_agent", [True, False])
@pytest.mark.parametrize("family", ["vllm", "sglang"])
def test_store_keeps_layouts_apart(today, family, has_agent):
    store = {}
    engines = [CachingEngine(family, store) for _ in range(3)]
    engines[2].layout = "2"
    router = start(today, engines, has_agent, NAMED, policy="round-robin")
    first, equal, other = salts(router, engines)
    assert first and other and first == equal != other
    assert "weights_unnamed" not in checks(router)


def test_connector_that_chooses_the_layout_changes_the_salt(today):
    engines = [CachingEngine("vllm", {}) for _ in range(2)]
    for engine in engines:
        engine.layout = "None"
    page = engines[1].routes["/metrics"]
    engines[1].routes["/metrics"] = lambda request: Reply(200, page(request).body + "# TYPE vllm:nixl_xfer_time_seconds histogram\n")
    assert len(set(salts(start(today, engines, True, NAMED, policy="round-robin"), engines))) == 2


@pytest.mark.parametrize("has_agent", [True, False])
@pytest.mark.parametrize(("section", "has_connector"), [(NAMED, True), (NAMED, False), (OFF, True)])
def test_only_a_name_with_a_connector_brings_a_salt(today, has_agent, section, has_connector):
    engine = CachingEngine("vllm", {} if has_connector else None, shows_store=False)
    router = start(today, [engine], has_agent, section)
    assert engine.prompts == (section is NAMED), "one request measures the engine before any client's"
    assert (use(router, [engine]).salt is not None) == (section is NAMED and has_connector)


def test_salt_of_an_engine_that_failed_the_measurement_stays(today):
    engine, index = CachingEngine(), today.index()
    engine.intercept = lambda request: Reply(503) if request.path == COMPLETIONS else None
    today.agent(index, [{"url": engine.url, **NAMED}], poll={"discovery_interval_ms": 200})
    router = today.router_of(index, [engine])
    del engine.intercept
    first = use(router, [engine]).salt
    engine.seen.clear()
    wait_until("the agent has read again", lambda: sum(request.path == "/kv_event_sources" for request in engine.seen) > 3)
    assert first and use(router, [engine]).salt == first


def test_named_blocks_of_the_last_release_still_hit(today, released):
    def salt(bed):
        engine, index = CachingEngine(), bed.index()
        bed.agent(index, [{"url": engine.url, **NAMED}], store=[{"url": f"redis://{bed.nowhere}"}])
        return use(bed.router_of(index, [engine]), [engine]).salt

    assert salt(today) == salt(released) is not None


@pytest.mark.parametrize("status", [500, 502])
def test_engine_that_hides_its_settings_gets_a_cold_cache(today, status):
    store = {}
    for weights in ("old", "new"):
        engine = CachingEngine("vllm", store)
        engine.weights, engine.routes["/metrics"] = weights, lambda _: Reply(status)
        router = start(today, [engine], has_agent=False)
        assert [use(router, [engine]).is_hit for _ in range(2)] == [False, True]


def test_name_costs_nothing_in_pass_through(today):
    other = OtherRouter(lambda _: Reply(200, {"choices": []}))
    sections = [{**OFF, "revision": name} for name in "ab"]
    router = today.cluster([CachingEngine(), CachingEngine()], sections, policy="pass-through", pass_through_url=other.url)
    for body in BODY, BODY | {"model": "alias"}:
        assert router.complete(body).status == 200
        assert other.completions()[-1].body == json.dumps(body).encode()


@pytest.mark.parametrize(("fault", "section"), [("sick", {}), ("sick", {"revision": "v1"}), ("down", {"pool": "m", "revision": "v1"})])
def test_failing_engine_costs_nothing_in_pass_through(today, fault, section):
    engines, other = [CachingEngine() for _ in range(3)], OtherRouter(lambda _: Reply(200, {"choices": []}))
    engines[2].routes["/health"], engines[2].is_down = lambda _: Reply(503), fault == "down"
    settings = {"engine": [{"url": engine.url, **section} for engine in engines], "policy": "pass-through", "pass_through_url": other.url}
    router = today.router([], **settings)
    wait_until("the router has found the fault", lambda: router.reaches(engines[:2]) and "health_check" in checks(router))
    wait_until("hosted models are served", lambda: router.complete(BODY | {"model": "hosted"}).status == 200)
    assert router.complete(BODY).status == 200
    assert other.completions()[-1].body == json.dumps(BODY).encode()

    router = today.router([], tenant=tenants(today.folder), **settings)
    wait_until("tenants are served", lambda: router.complete(BODY, key_of("a")).status == 200)


@pytest.mark.parametrize("hides_settings", [False, True])
def test_failing_engine_that_may_have_a_store_keeps_its_salt_in_pass_through(today, hides_settings):
    engines, other = [CachingEngine(), CachingEngine("vllm", {})], OtherRouter(lambda _: Reply(200, {"choices": []}))
    engines[1].routes |= dict.fromkeys(["/health"] + ["/metrics"] * hides_settings, lambda _: Reply(503))
    router = today.router(engines, wait=False, policy="pass-through", pass_through_url=other.url)
    wait_until("the router names the cause", lambda: ("salt_ignored" if hides_settings else "weights_unnamed") in checks(router))
    assert router.complete(BODY).status == 200
    assert other.completions()[-1].json()["cache_salt"]


def test_events_without_salts_still_give_hits(today):
    ports = Port(), Port()
    sockets = {"endpoint": f"tcp://{ports[0]}", "replay_endpoint": f"tcp://{ports[1]}"}
    engine = today.engine(events={"event_format": "vllm-0.14", **sockets})
    router = today.cluster([engine], [{"events": sockets, "revision": "v1", "unindexed_store": True}])
    body = {"model": "m", "prompt": tokens(1, 65), "max_tokens": 1}
    assert router.complete(body).status == 200
    wait_until("the index has the prompt", lambda: router.explain(body)["candidates"][0]["gpu_tokens"] == 64)


@pytest.mark.parametrize("in_place", [False, True])
def test_reloaded_adapter_starts_cold_on_all_routers(today, in_place):
    engine, index = CachingEngine(files={"/x": "old"}), today.index()
    today.agent(index, [{"url": engine.url, **OFF}])
    routers = [today.router_of(index, [engine], data_dir=str(today.folder / name)) for name in "ab"]
    assert load(routers[0]) == 200
    wait_until("the routers agree", lambda: len({use(router, [engine], model="x").salt for router in routers}) == 1)
    assert use(routers[0], [engine], UNSALTED, model="x").used.adapter == "old"

    engine.files["/x"] = "new"
    if not in_place:
        assert client.post(f"{routers[0].url}/v1/unload_lora_adapter", {"lora_name": "x"}).status == 200
    assert load(routers[0], load_inplace=in_place) == 200
    first = use(routers[0], [engine], model="x")
    assert (first.used.adapter, first.is_hit) == ("new", False)
    wait_until("the other router has the salt", lambda: use(routers[1], [engine], model="x").salt == first.salt)

    routers[1].role.stop()
    routers[1] = today.router([engine], data_dir=str(today.folder / "b"))
    assert use(routers[1], [engine], model="x").salt == first.salt
    for router in routers:
        response = client.post(router.url + UNSALTED, BODY | {"model": "x"})
        assert code(response) == "salt_ignored" and "new name" in str(response.json())
    engine.restart(routers)
    wait_until("the path is served again", lambda: client.post(routers[0].url + UNSALTED, BODY | {"model": "x"}).status == 200)


@pytest.mark.parametrize(("has_index", "has_new_folder"), [(False, False), (True, False), (True, True)])
def test_router_without_a_memory_starts_adapters_cold(today, has_index, has_new_folder):
    engine = CachingEngine(files={"/x": "new"})
    engine.adapters["x"] = "/x", "old"
    for expected in ("old", "new"):
        # An index that has just heard the earlier router may still pass its notes on.
        settings = {"index": [f"http://{today.index()}"]} if has_index else {}
        settings |= {"data_dir": str(today.folder / expected)} if has_new_folder else {}
        router = start(today, [engine], has_agent=False, **settings)
        assert use(router, [engine], model="x").used.adapter == expected
        assert load(router, load_inplace=True) == 200
        router.role.stop()


def test_adapter_keeps_its_hits_across_routers_while_any_router_remembers(today, released):
    engine, index = CachingEngine(), today.index()
    engine.adapters["x"] = "/x", "old"
    today.agent(index, [{"url": engine.url, **OFF}])

    def salt(router):
        return use(router, [engine], model="x").salt

    first = today.router_of(index, [engine])
    common, folder = salt(first), str(today.folder / "second")
    second = today.router_of(index, [engine], data_dir=folder)
    wait_until("the routers agree", lambda: salt(second) == common)
    assert salt(first) == common is not None
    first.role.stop()
    second.role.stop()
    assert salt(today.router([engine], data_dir=folder)) == common

    third = today.router_of(index, [engine])
    assert salt(released.router_of(index, [engine])) is None
    wait_until("both releases agree", lambda: salt(third) is None)


def test_engine_that_missed_a_reload_gets_it_before_any_request(today):
    files, store = {"/x": "old"}, {}
    engines = [CachingEngine("vllm", store, files=files) for _ in range(2)]
    router = start(today, engines, True, NAMED, policy="round-robin")
    assert load(router) == 200
    files["/x"] = "new"
    engines[1].intercept = lambda request: Reply(500) if request.path.endswith("_adapter") else None
    assert load(router, load_inplace=True) == 502
    assert {use(router, engines, model="x").right.adapter for _ in range(4)} == {"new"}

    del engines[1].intercept
    wait_until("both engines serve it", lambda: use(router, engines, model="x") and engines[1].uses)
    assert engines[1].uses[-1].used.adapter == "new"


def test_reload_in_place_ends_the_old_blocks_before_the_last_engine_has_it(today):
    files, meanwhile = {"/x": "old"}, []
    fast, slow = CachingEngine(files=files), CachingEngine(files=files)
    router = start(today, [fast, slow], has_agent=False, policy="round-robin")
    assert load(router) == 200
    wait_until("both engines have blocks", lambda: use(router, [fast, slow], model="x") and fast.uses and slow.uses)

    def load_late(request, load_now=slow.routes["/v1/load_lora_adapter"]):
        wait_until("the other engine has it", lambda: fast.loads == 2)
        meanwhile.extend(use(router, [fast, slow], model="x") for _ in range(4))
        return load_now(request)

    files["/x"], slow.routes["/v1/load_lora_adapter"] = "new", load_late
    assert load(router, load_inplace=True) == 200
    assert {(each.used.adapter, each.right.adapter) for each in meanwhile} == {("old", "old"), ("new", "new")}


@pytest.mark.parametrize("by_restart", [False, True])
def test_rollout_of_an_adapter_serves_its_later_version(today, by_restart):
    engines = [CachingEngine() for _ in range(3)]
    for engine in engines:
        engine.adapters["x"] = "/x/9", "old"
    router = start(today, engines, has_agent=False, policy="round-robin")
    later = {"x": ("/x/10", "new")}
    if by_restart:
        engines[0].restart([router], adapters=later)
    else:
        engines[0].adapters = later
    wait_until("the later version serves", lambda: {use(router, engines, model="x").used.adapter for _ in range(6)} == {"new"})

    engines[1].restart([router], adapters={"x": ("/x/9", "old")})
    assert {use(router, engines, model="x").used.adapter for _ in range(6)} == {"new"}


@pytest.mark.parametrize("later_one_has_died", [False, True])
def test_adapter_keeps_its_salt_while_its_last_engine_drains(today, later_one_has_died):
    engines, index = [CachingEngine(), CachingEngine(), CachingEngine()], today.index()
    engines[0].adapters["x"] = "/x", "old"
    if later_one_has_died:
        engines[2].adapters["x"] = "/y", "new"
    today.agent(index, [{"url": engine.url, **OFF} for engine in engines])
    router = today.router_of(index, engines)
    dead = engines.pop()
    dead.is_down = True
    wait_until("the engine is down", lambda: not router.reaches([dead]))
    wait_until("the first engine serves the adapter", lambda: router.complete(BODY | {"model": "x"}).status == 200)
    first = use(router, engines, model="x", prompt="a question " * 500)

    today.start("drain", ["drain", engines[0].url, "--wait", "--timeout", "60m", "--index", index, "--router", router.url])
    wait_until("the router knows of the drain", lambda: not router.reaches(engines[:1]))
    turn = BODY | {"model": "x", "prompt": "a question " * 520}
    wait_until("the conversation goes on", lambda: router.complete(turn).status == 200, 20)
    assert engines[0].uses[-1].salt == first.salt is not None


@pytest.mark.parametrize("restarts_router", [False, True])
def test_replaced_adapter_returns_only_by_a_load(today, restarts_router):
    old, new = {"x": ("/v1", "old")}, {"x": ("/v2", "new")}
    engines = [CachingEngine() for _ in range(3)]
    for engine in engines:
        engine.adapters = old
    settings = {"has_agent": False, "policy": "round-robin", "data_dir": str(today.folder / "router")}
    router = start(today, engines, **settings)

    def versions():
        return {use(router, engines, model="x").used.adapter for _ in range(6)}

    for engine in engines:
        engine.adapters, engine.seen = new, []
    wait_until("the router has read all", lambda: all(sum(sent.path == "/v1/models" for sent in each.seen) > 1 for each in engines))
    if restarts_router:
        router.role.stop()
        router = start(today, engines, **settings)
    engines[0].restart([router], adapters=old)
    assert versions() == {"new"}

    engines[1].adapters = old
    wait_until("the rollback holds", lambda: versions() == {"old"})


def test_rolling_update_of_an_adapter_can_be_rolled_back(today):
    engines = [CachingEngine() for _ in range(2)]
    for engine in engines:
        engine.adapters["x"] = "/v1", "v1"
    router = start(today, engines, has_agent=False, policy="round-robin")
    for at, version in (0, "v2"), (1, "v2"), (0, "v1"):
        engines[at].restart([router], adapters={"x": (f"/{version}", version)})
        assert {use(router, engines, model="x").used.adapter for _ in range(4)} == {version}


def test_router_that_starts_in_a_rollout_serves_one_version(today):
    engines = [CachingEngine() for _ in range(2)]
    for engine, version in zip(engines, ("v2", "v1"), strict=True):
        engine.adapters["x"] = f"/x/{version}", version
    router = start(today, engines, has_agent=False, policy="round-robin")
    assert {use(router, engines, model="x").used.adapter for _ in range(6)} == {"v2"}

    other = OtherRouter(lambda _: Reply(200, {"choices": []}))
    assert today.router(engines, policy="pass-through", pass_through_url=other.url).complete(BODY | {"model": "x"}).status == 200


@pytest.mark.parametrize("accepts", [False, True])
def test_next_tenant_waits_for_a_restart(today, accepts):
    engine, index, file = CachingEngine("llamacpp"), today.index(), today.folder / "tenants.toml"
    a, b, c = tenants(today.folder)
    settings = {"tenants_file": str(file), "engine": [{"url": engine.url}]}
    settings["pool"] = [{"name": "m", "ignored_salt": "accept" if accepts else "reject"}]
    file.write_text(toml({"tenant": [a]}))
    routers = [today.router_of(index, [], data_dir=str(today.folder / name), **settings) for name in "12"]
    routers[0].wait_for([engine])
    use(routers[0], [engine], headers=key_of("a") | {SENDER: "a"})
    memory = today.folder / "2/memory.json"
    if not accepts:
        wait_until("the other router has the record", lambda: memory.exists() and "last_tenants" in memory.read_text())

    def outcome(router, name):
        wait_until("the router knows the tenant", lambda: client.get(f"{router.url}/v1/models", key_of(name)).status == 200)
        router.wait_for([engine])
        return code(router.complete(BODY, key_of(name)))

    # The tenants a and c have one secret.
    file.write_text(toml({"tenant": [c]}))
    assert outcome(routers[0], "c") == 200
    file.write_text(toml({"tenant": [b]}))
    routers[0].role.stop()
    routers[0] = today.router_of(index, [], data_dir=str(today.folder / "1"), **settings)
    assert [outcome(router, "b") for router in routers] == [200 if accepts else "salt_ignored"] * 2
    engine.restart(routers)
    assert [outcome(router, "b") for router in routers] == [200] * 2


@pytest.mark.parametrize("has_store", [False, True])
def test_last_tenant_outlasts_failed_checks_and_a_store_outlasts_restarts(today, has_store):
    engine, file = CachingEngine("vllm", {} if has_store else None), today.folder / "tenants.toml"
    a, b, _ = tenants(today.folder)
    file.write_text(toml({"tenant": [a]}))
    router = start(today, [engine], True, NAMED, tenants_file=str(file))
    use(router, [engine], UNSALTED, key_of("a"))
    file.write_text(toml({"tenant": [b]}))
    wait_until("the router knows the tenant", lambda: router.complete(BODY, key_of("b")).status == 200)

    engine.routes["/health"] = lambda _: Reply(503)
    wait_until("the checks fail", lambda: not router.reaches([engine]))
    engine.routes["/health"] = lambda _: Reply(200)
    router.wait_for([engine])
    assert code(client.post(router.url + UNSALTED, BODY, key_of("b"))) == "salt_ignored"
    engine.restart([router])
    assert code(client.post(router.url + UNSALTED, BODY, key_of("b"))) == ("salt_ignored" if has_store else 200)


def test_agents_of_both_releases_have_one_layout(today, released):
    store, index = {}, today.index()
    engines = [CachingEngine("vllm", store) for _ in range(2)]
    for name, bed, engine in zip(("old", "new"), (released, today), engines, strict=True):
        bed.agent(index, [{"url": engine.url, **NAMED}], agent={"id": name, "host": name})
    assert use(today.router_of(index, engines), engines, UNSALTED)


def test_chat_that_a_rust_front_end_rejects_goes_to_a_python_one(today):
    def rust(request):
        assert request.json()["mm_processor_kwargs"] == {}
        return Reply(400, {"error": {"message": "audio, prediction, web search, and multimodal inputs are not supported"}})

    engines = [CachingEngine("sglang") for _ in range(2)]
    engines[0].info, engines[0].routes[CHAT] = {"frontend": "rust"}, rust
    engines[1].routes[CHAT] = lambda _: Reply(200, {"choices": []})
    chat = {"model": "m", "messages": [{"role": "user", "content": "a"}], "stop": None, "cache_salt": "s"}
    for some, expected in (engines, 200), (engines[:1], "salt_ignored"):
        router = start(today, some, has_agent=True, policy="round-robin")
        assert [code(client.post(router.url + CHAT, chat)) for _ in range(4)] == [expected] * 4


@pytest.mark.parametrize("has_agent", [True, False])
@pytest.mark.parametrize(("generates", "expected"), [(False, 200), (True, "salt_ignored")])
def test_tenants_share_a_server_for_encoders(today, has_agent, generates, expected):
    def route(request):
        return Reply(200, {"data": []}) if request.body else Reply(405)

    server = MockEngine(owner="infinity", routes={"/v1/embeddings": route, "/rerank": route})
    if not generates:
        del server.routes[COMPLETIONS]
    router = start(today, [server], has_agent, tenant=tenants(today.folder))
    for path in "/v1/embeddings", "/rerank":
        assert [code(client.post(router.url + path, {"model": "m", "input": "a"}, key_of(name))) for name in "ab"] == [expected] * 2


@pytest.mark.parametrize(("models_of_b", "expected"), [(None, 200), (["other"], 200), (["m"], "response_not_found")])
def test_only_tenant_of_a_server_continues_its_responses(today, models_of_b, expected):
    stored = Reply(200, {"id": "resp_1", "object": "response", "status": "completed", "output": []})
    server = MockEngine(owner="organization", routes={RESPONSES: lambda _: stored})
    a, b, _ = tenants(today.folder)
    sections = [a] + [b | {"models": models_of_b}] * bool(models_of_b)
    router = today.router([server, MockEngine("other")], tenant=sections, pool=[{"name": "m", "ignored_salt": "accept"}])
    continued = client.post(router.url + RESPONSES, {"model": "m", "input": "a", "previous_response_id": "resp_1"}, key_of("a"))
    assert code(continued) == expected


def server_with_own_ids():
    server = CachingEngine()
    server.routes[RESPONSES] = lambda _: Reply(200, {"id": "resp_1", "object": "response", "status": "completed", "output": []})
    return server


def respond(router, tenant, model="m", **members):
    return code(client.post(router.url + RESPONSES, {"model": model, "input": "a", **members}, key_of(tenant)))


@pytest.mark.parametrize("adapter_of_a", ["xa", "unloaded"])
def test_tenants_of_other_adapters_share_a_servers_responses(today, adapter_of_a):
    server = server_with_own_ids()
    server.adapters = {"xa": ("/a", "a"), "xb": ("/b", "b")}
    a, b, _ = tenants(today.folder)
    router = today.router([server], tenant=[a | {"models": [adapter_of_a]}, b | {"models": ["xb"]}])
    assert respond(router, "b", "xb") == 200
    assert respond(router, "b", "xb", previous_response_id="resp_1") == "response_not_found"


@pytest.mark.parametrize("passes_through", [False, True])
def test_next_tenant_continues_no_response_of_the_last(today, passes_through):
    server, file = server_with_own_ids(), today.folder / "tenants.toml"
    a, b, _ = tenants(today.folder)
    file.write_text(toml({"tenant": [a]}))
    settings = {"policy": "pass-through", "pass_through_url": OtherRouter(server.routes[RESPONSES]).url} if passes_through else {}
    router = today.router([server], tenants_file=str(file), **settings)
    assert [respond(router, "a"), respond(router, "a", previous_response_id="resp_1")] == [200] * 2

    file.write_text(toml({"tenant": [b]}))
    wait_until("the next tenant is served", lambda: respond(router, "b") == 200)
    assert respond(router, "b", previous_response_id="resp_1") == "response_not_found"
    server.restart([router])
    assert respond(router, "b", previous_response_id="resp_1") == ("response_not_found" if passes_through else 200)
