"""No request gets the KV blocks or the answers of other weights: from a store, from a prefill engine, or from another adapter."""

import signal

import client
import pytest
from client_names import key_of, tenants
from mock_engine import CUT, MockEngine, Reply, sglang, vllm_metrics
from other_router import OtherRouter
from testbed import Router, Testbed
from testkit import wait_until

BODY = {"model": "m", "prompt": "hello", "input": "hello", "max_tokens": 1}
EMBEDDINGS = "/v1/embeddings"
# vLLM ignores the salt at this path.
SPEECH = "/v1/audio/speech"
MOONCAKE = "# TYPE vllm:mooncake_store_operation_total counter\n"
NAMED = {"events": "off", "revision": "v1"}
LMCACHE = "lmcache:num_hit_tokens_total 0.0\n"


def vllm(metrics: str = "", path: str = "/models/m", adapters: dict[str, str] | None = None) -> MockEngine:
    page = vllm_metrics()(None).body + metrics
    cards = [{"id": "m", "owned_by": "vllm", "root": path}]
    cards += [{"id": name, "parent": "m", "root": root} for name, root in (adapters or {}).items()]
    routes = {
        "/metrics": lambda _: Reply(200, page, {"content-type": "text/plain"}),
        "/v1/models": lambda _: Reply(200, {"data": cards}),
        SPEECH: lambda _: Reply(200, {}),
    }
    return MockEngine("m", *(adapters or ()), routes=routes)


def with_mooncake(**info: object) -> MockEngine:
    mock = sglang(version="1.0.1", hicache_storage_backend="mooncake", **info)
    mock.routes[EMBEDDINGS] = lambda _: Reply(200, {"data": []})
    return mock


def salt_at(mock: MockEngine, router: Router, **members: object) -> str | None:
    assert router.complete(BODY | members).status == 200
    return mock.completions()[-1].json().get("cache_salt")


def code(response: client.Response) -> str:
    return response.json()["error"]["code"]


def missing_reports(router: Router) -> list[str]:
    return [line for line in router.role.text().splitlines() if "WARN" in line and "doesn't report its" in line]


def test_each_revision_has_a_salt_that_outlasts_restarts(today: Testbed) -> None:
    """vLLM may have a connector that it doesn't show."""

    def salt(**section: object) -> str | None:
        mock = vllm()
        return salt_at(mock, today.cluster([mock], [{"events": "off", **section}]))

    first, second = salt(revision="a"), salt(revision="b")
    assert first and second and first != second
    assert (salt(revision="a"), salt()) == (first, None)


@pytest.mark.parametrize("has_agent", [True, False])
@pytest.mark.parametrize("family", ["vllm", "sglang"])
def test_store_that_an_engine_shows_keeps_paths_apart(today: Testbed, family: str, has_agent: bool) -> None:
    """vLLM's keys have only the end of the path. Its metric has no sample before the first operation."""

    def salt(path: str) -> str | None:
        mock = vllm(MOONCAKE, path) if family == "vllm" else with_mooncake(model_path=path)
        return salt_at(mock, today.cluster([mock], [{"events": "off"}]) if has_agent else today.router([mock]))

    assert len({salt("/old/m"), salt("/new/m"), None}) == 3


def test_new_path_gets_its_salt_while_the_agent_is_down(today: Testbed) -> None:
    mock, renewed, index = vllm(MOONCAKE, "/old/m"), vllm(MOONCAKE, "/new/m"), today.index()
    expected = salt_at(renewed, today.cluster([renewed], [NAMED]))
    agent = today.agent(index, [{"url": mock.url, **NAMED}])
    router = today.router_of(index, [mock])
    before = salt_at(mock, router)
    agent.kill()

    mock.routes["/health"] = lambda _: Reply(503)
    wait_until("the router finds the engine down", lambda: not router.reaches([mock]))
    mock.routes["/v1/models"] = renewed.routes["/v1/models"]
    mock.routes["/health"] = lambda _: Reply(200)
    router.wait_for([mock])
    assert salt_at(mock, router) == expected != before


@pytest.mark.parametrize("has_agent", [True, False])
def test_new_version_of_the_weights_gets_a_new_salt(today: Testbed, has_agent: bool) -> None:
    mock, index = vllm(MOONCAKE), today.index()
    mock.routes["/weight_info"] = lambda _: Reply(200, {"weight_version": "1"})
    agent = today.agent(index, [{"url": mock.url, "events": "off"}]) if has_agent else None
    router = today.router_of(index, [mock]) if agent else today.router([mock])
    before = salt_at(mock, router)
    if agent:
        agent.kill()

    mock.routes["/weight_info"] = lambda _: Reply(200, {"weight_version": "2"})
    wait_until("the salt changes", lambda: salt_at(mock, router) not in (before, None))


def test_weights_of_an_earlier_run_give_way_to_those_that_the_agent_has_read(today: Testbed) -> None:
    mock, index, version = vllm(MOONCAKE), today.index(), {"weight_version": "1"}
    mock.routes["/weight_info"] = lambda _: Reply(200, version)
    agent = today.agent(index, [{"url": mock.url, "events": "off"}])
    router = today.router_of(index, [mock])
    before = salt_at(mock, router)

    mock.intercept = lambda _: CUT
    wait_until("the router finds the engine down", lambda: not router.reaches([mock]))

    # Only the agent reads the weights of the next run.
    router.role.signal(signal.SIGSTOP)
    version["weight_version"] = "next-run"
    mock.intercept = lambda _: None
    wait_until("the agent registers the weights", lambda: "next-run" in str(today.workers(index)))
    agent.kill()
    mock.routes["/weight_info"] = lambda _: Reply(503)
    router.role.signal(signal.SIGCONT)

    router.wait_for([mock])
    wait_until("the salt changes", lambda: salt_at(mock, router) not in (before, None))


def test_engine_that_is_too_busy_to_show_its_cache_gets_no_tenant(today: Testbed) -> None:
    mock = vllm(LMCACHE)
    page, mock.routes["/metrics"] = mock.routes["/metrics"], lambda _: Reply(503)
    router = today.router([mock], tenant=tenants(today.folder), queue={"wait_for_engine_ms": 0})
    assert code(router.complete(BODY, key_of("a"))) == "no_engine"
    mock.routes["/metrics"] = page
    wait_until("the router knows the cache", lambda: code(router.complete(BODY, key_of("a"))) == "salt_ignored")
    assert not mock.completions()


def test_settings_of_a_busy_engine_are_read_with_the_next_check(today: Testbed) -> None:
    mock = with_mooncake()
    info, mock.routes["/server_info"] = mock.routes["/server_info"], lambda _: Reply(503)
    router = today.router([mock], health_check_interval_ms=1_000)
    mock.routes["/server_info"] = info
    wait_until("requests get a salt", lambda: salt_at(mock, router))
    # The next regular reading comes only after 30 checks.
    assert 0 < sum(request.path == "/ping" for request in mock.seen) < 20


def test_engine_with_a_store_gets_no_request_before_it_names_its_weights(today: Testbed) -> None:
    mock = vllm(MOONCAKE)
    mock.routes["/weight_info"] = lambda _: Reply(503)
    router = today.router([mock], queue={"wait_for_engine_ms": 0})
    assert code(router.complete(BODY)) == "no_engine"
    mock.routes["/weight_info"] = lambda _: Reply(200, {"weight_version": "1"})
    wait_until("the engine gets requests", lambda: router.complete(BODY).status == 200)


@pytest.mark.parametrize(
    ("engine", "route", "members", "wait_ms"),
    [
        (vllm, "/metrics", {"cache_salt": "s"}, 0),
        (vllm, "/metrics", {"cache_salt": "s"}, 300),
        (sglang, "/server_info", {"cache_salt": "s"}, 0),
        (lambda: vllm(MOONCAKE), "/weight_info", {}, 0),
        # This release's store ignores the salt.
        (lambda: sglang(version="0.5.19", hicache_storage_backend="mooncake"), "/model_info", {}, 0),
    ],
)
def test_lasting_503_leads_to_its_cause_and_remedy(today: Testbed, engine, route: str, members: dict, wait_ms: int) -> None:
    mock = engine()
    mock.intercept = lambda request: Reply(502) if request.path == route else None
    router = today.router([mock], queue={"wait_for_engine_ms": wait_ms})
    remedy = "let the router reach that route"

    (line,) = wait_until("the router warns", lambda: missing_reports(router))
    assert all(part in line for part in (mock.url, route, remedy)), line

    response = router.complete(BODY | members)
    assert (response.status, code(response)) == (503, "no_engine")
    message = response.json()["error"]["message"]
    assert "hasn't reported its settings or weights" in message and "`cairn doctor`" in message and mock.url not in message

    report = today.run("doctor", "--router", router.url, "--index", today.nowhere)
    assert all(part in report for part in ("[salt_ignored]", mock.url, route, remedy)), report

    mock.intercept = lambda _: None
    wait_until("the engine gets the request", lambda: router.complete(BODY | members).status == 200)
    assert not any(each["check"] == "salt_ignored" for each in router.status()["findings"])


def test_engine_without_a_store_need_not_name_its_weights(today: Testbed) -> None:
    mock = vllm()
    mock.routes["/weight_info"] = lambda _: Reply(503)
    router = today.router([mock])
    wait_until("the router checks 20 times", lambda: sum(request.path == "/health" for request in mock.seen) >= 20)
    assert salt_at(mock, router, cache_salt="s") == "s"
    assert not missing_reports(router)


@pytest.mark.parametrize(("restarts", "failure", "status"), [(True, 503, 503), (True, 500, 503), (False, 503, 200), (False, 500, 200)])
def test_settings_of_an_earlier_run_admit_no_tenant(today: Testbed, restarts: bool, failure: int, status: int) -> None:
    """The engine may have restarted with a cache that ignores the salt."""
    mock = vllm()
    router = today.router([mock], tenant=tenants(today.folder))
    assert router.complete(BODY, key_of("a")).status == 200
    if restarts:
        mock.intercept = lambda _: CUT
        wait_until("the router finds the engine down", lambda: not router.reaches([mock]))

    mock.routes["/metrics"] = lambda _: Reply(failure)
    mock.seen.clear()
    mock.intercept = lambda _: None
    wait_until("the router asks twice", lambda: sum(request.path == "/metrics" for request in mock.seen) >= 2)
    router.wait_for([mock])
    assert router.complete(BODY, key_of("a")).status == status


def test_new_weights_next_to_a_directory_get_a_salt_with_the_next_check(today: Testbed) -> None:
    tier, version = today.folder / "tier", {"weight_version": "1"}
    engine = today.engine(model="m", cache={"directory": str(tier / "m/v1")})

    def forward(request):
        response = client.get(engine.url + request.path)
        return Reply(response.status, response.body.decode())

    routes = dict.fromkeys(("/metrics", "/v1/models", "/version", "/kv_event_sources"), forward)
    mock = MockEngine("m", routes=routes | {"/weight_info": lambda _: Reply(200, version)})
    index = today.index(feature_level_delay_s=0)
    agent = today.agent(index, [{"url": mock.url, "revision": "v1"}], directory=[{"path": str(tier), "size_gib": 0.01, "reach": "pool"}])
    router = today.router_of(index, [mock])
    wait_until("the directory is a store", lambda: router.status()["stores"])
    before = salt_at(mock, router)
    agent.kill()

    mock.seen.clear()
    wait_until("the router checks 20 times", lambda: sum(request.path == "/health" for request in mock.seen) >= 20)
    assert sum(request.path == "/weight_info" for request in mock.seen) >= 10
    version["weight_version"] = "2"
    wait_until("the salt changes", lambda: salt_at(mock, router) != before)


def test_declared_store_counts_like_one_that_the_engine_shows(today: Testbed) -> None:
    mocks = [vllm(path="/old/m"), vllm(path="/new/m"), vllm(path="/new/m")]
    router = today.cluster(mocks, [{**NAMED, "unindexed_store": has_store} for has_store in (True, True, False)])
    while not all(mock.completions() for mock in mocks):
        sent = sum(len(mock.completions()) for mock in mocks)
        assert sent < 200 and router.complete(BODY | {"prompt": str(sent)}).status == 200
    old, new, without_store = (mock.completions()[-1].json().get("cache_salt") for mock in mocks)
    assert old and new and old != new == without_store

    both = today.cluster(mocks[:2], [{"events": "off", "unindexed_store": True}] * 2)
    assert code(client.post(both.url + SPEECH, BODY)) == "salt_ignored"


def test_adapters_and_clients_have_their_own_keys_in_a_store(today: Testbed) -> None:
    mock, index = vllm(adapters={"x": "/x", "y": "/y"}), today.index()
    today.agent(index, [{"url": mock.url, "events": "off"}], store=[{"url": f"redis://{today.nowhere}"}])
    router = today.router_of(index, [mock])
    requests = ({}, {"model": "x"}, {"model": "y"}, {"cache_salt": "s"})
    assert len({None, "s", *(salt_at(mock, router, **each) for each in requests)}) == 6


def test_cache_that_ignores_adapters_gets_no_adapter(today: Testbed) -> None:
    router = today.router([vllm(LMCACHE, adapters={"x": "/x"})])
    assert code(router.complete(BODY | {"model": "x"})) == "salt_ignored"
    assert router.complete(BODY).status == 200


@pytest.mark.parametrize(
    ("second", "info", "status"),
    [("a", {}, 200), ("b", {}, 400), ("b", {"hicache_storage_backend_extra_config": '{"extra_backend_tag": "b"}'}, 200)],
)
def test_unsalted_path_is_rejected_if_revisions_share_a_store(today: Testbed, second: str, info: dict, status: int) -> None:
    router = today.cluster([with_mooncake(), with_mooncake(**info)], [{"events": "off", "revision": name} for name in ("a", second)])
    assert (client.post(router.url + EMBEDDINGS, BODY).status, router.complete(BODY).status) == (status, 200)
    assert any(each["check"] == "salt_ignored" for each in router.status()["findings"]) == (status == 400)


@pytest.mark.parametrize("engine", [with_mooncake, vllm])
@pytest.mark.parametrize("second", ["a", "b"])
def test_passed_requests_share_no_salt_between_revisions(today: Testbed, engine, second: str) -> None:
    other = OtherRouter(lambda _: Reply(200, {"choices": []}))
    sections = [{"events": "off", "revision": name} for name in ("a", second)]
    router = today.cluster([engine(), engine()], sections, policy="pass-through", pass_through_url=other.url)
    salts = {salt_at(other, router) for _ in range(3)}
    assert None not in salts and len(salts) == (1 if second == "a" else 3)


@pytest.mark.parametrize(
    ("first", "path", "count"), [(MOONCAKE, "/old/m", 3), ("", "/old/m", 3), (MOONCAKE, "/new/m", 1), ("", "/new/m", 1)]
)
def test_passed_requests_share_no_salt_between_pools(today: Testbed, first: str, path: str, count: int) -> None:
    other = OtherRouter(lambda _: Reply(200, {"choices": []}))
    sections = [{**NAMED, "pool": name} for name in ("blue", "green")]
    router = today.cluster([vllm(first, path), vllm(MOONCAKE, "/new/m")], sections, policy="pass-through", pass_through_url=other.url)
    salts = {salt_at(other, router) for _ in range(3)}
    assert None not in salts and len(salts) == count


def test_unreadable_request_is_not_passed_without_its_salt(today: Testbed) -> None:
    other = OtherRouter(lambda _: Reply(200, {"choices": []}))
    pools = [{"name": name, "ignored_salt": "accept"} for name in ("m", "hosted")]
    router = today.cluster([with_mooncake()], [{"events": "off"}], policy="pass-through", pass_through_url=other.url, pool=pools)
    unreadable = [("", {"model": "alias"}), ("", {"prompt_cache_key": 5}), ("/openai", {})]
    for prefix, members in unreadable:
        assert code(client.post(f"{router.url}{prefix}/v1/completions", BODY | members)) == "salt_ignored", (prefix, members)
    assert not other.completions()
    assert salt_at(other, router, model="hosted") is None


@pytest.mark.parametrize("agents", [0, 1])
@pytest.mark.parametrize(("path", "status"), [("/models/m/", 200), ("/models/other", 503)])
def test_engines_without_agents_pair_only_with_their_path(today: Testbed, agents: int, path: str, status: int) -> None:
    prefill, decode = sglang(disaggregation_mode="prefill"), sglang(disaggregation_mode="decode", model_path=path)
    settings = {}
    if agents:
        index = today.index()
        today.agent(index, [{"url": prefill.url, "events": "off"}])
        wait_until("the agent has registered", lambda: today.workers(index))
        settings = {"index": [f"http://{index}"]}
    router = today.router([prefill, decode], ["prefill", "decode"], wait=False, queue={"wait_for_engine_ms": 0}, **settings)
    wait_until("the router has read both engines", lambda: router.reaches([prefill, decode]))
    assert router.complete(BODY).status == status
    assert len(decode.completions()) == (status == 200)
