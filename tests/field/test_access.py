"""Who gets in with default settings: clients, operators, tenants and web pages."""

import json
import re
import signal

import client
import pytest
from client_names import AUDIO, CHAT, MARK, RESPONSES, Recording, key_of, tenants
from mock_engine import MockEngine, Reply
from other_router import OtherRouter, checks
from roles import NotStarted, Role, toml
from test_switching import BODY, GOOD, Gateway
from testbed import Router
from testkit import wait_until

ENGINE_KEY, OTHER_KEY = "1e" * 16, "2e" * 16
OPERATOR_PATHS = [("GET", "/cairn/status"), ("GET", "/cairn/decisions"), ("GET", "/metrics"), ("POST", "/v1/unload_lora_adapter")]
# vLLM checks its key at none of these paths.
UNGUARDED = "/pooling", "/classify", "/score", "/rerank", "/generative_scoring", "/tokenize", "/invocations"
REQUEST = {"model": "m", "input": "a"}


def bearer(key):
    return {"authorization": f"Bearer {key}"}


def key_file(bed, key):
    (bed.folder / key).write_text(key)
    return str(bed.folder / key)


@pytest.fixture
def start(today):
    """Starts a router from the same file each time, and without the testbed's token."""
    started = []

    def start_router(engine, /, **settings):
        own = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "engine": [{"url": engine.url}]}
        started.append(Role(today.program, "router", "router", own | settings, today.folder))
        router = Router(started[-1])
        wait_until("the router is ready", lambda: client.get(f"{router.url}/health").status == 200)
        return router

    yield start_router
    for role in started:
        role.stop()


def operator_statuses(router, headers=None):
    return {client.send(method, router.url + path, b"", headers).status for method, path in OPERATOR_PATHS}


@pytest.mark.parametrize("credential", ["tenant", "engine_api_key_file", "engine_admin_key_file", "engine", "pass_through_url"])
def test_loopback_makes_no_operator_of_a_closed_router(today, start, credential):
    engine = MockEngine()
    values = {
        "tenant": tenants(today.folder),
        "engine_api_key_file": key_file(today, ENGINE_KEY),
        "engine_admin_key_file": key_file(today, ENGINE_KEY),
        "engine": [{"url": engine.url, "api_key_file": key_file(today, ENGINE_KEY)}],
        "pass_through_url": OtherRouter().url,
    }
    router = start(engine, **{credential: values[credential]})
    assert operator_statuses(router) == {401}
    assert operator_statuses(router, bearer(ENGINE_KEY)) == operator_statuses(router, key_of("a")) == {401}
    assert client.get(f"http://{router.role.ready['ops']}/metrics").status == 200
    # The engine has the client's address.
    assert client.post(f"{router.url}/cairn/drain?seconds=1", b"").json()["phase"] == "serving"


def test_first_tenant_of_a_running_router_ends_the_trust_in_loopback(today, start):
    router = start(MockEngine())
    assert client.get(f"{router.url}/cairn/status").status == 200
    with (today.folder / "router.toml").open("a") as file:
        file.write(toml({"tenant": tenants(today.folder)}))
    router.role.signal(signal.SIGHUP)
    wait_until("clients need a key", lambda: router.complete(BODY).status == 401)
    assert operator_statuses(router) == {401}

    router.role.stop()
    assert start(MockEngine()).complete(BODY).status == 401


@pytest.mark.parametrize("has_data_dir", [False, True])
def test_router_that_had_tenants_stays_closed_until_it_is_open(today, start, has_data_dir):
    engine = MockEngine()
    settings = {"data_dir": str(today.folder / "data")} if has_data_dir else {}
    start(engine, tenant=tenants(today.folder), **settings).role.stop()
    if has_data_dir:
        (today.folder / "router.toml.had-tenants").unlink()

    for _ in range(2):
        closed = start(engine, **settings)
        assert {closed.complete(BODY, headers).status for headers in ({}, key_of("a"))} == {401}
        assert client.get(f"{closed.url}/v1/models").status == 401 and operator_statuses(closed) == {401}
        assert "open = true" in client.get(f"http://{closed.role.ready['ops']}/status").body.decode()
        closed.role.stop()

    opened = start(engine, open=True, **settings)
    assert opened.complete(BODY).status == 200 and "unapplied_change" not in checks(opened)


def test_only_clients_with_the_engines_key_reach_an_engine(today):
    engine = Recording()
    router = today.router([engine], engine_api_key_file=key_file(today, ENGINE_KEY))

    def statuses(headers):
        paths = [client.post(router.url + path, REQUEST, {MARK: "1"} | headers) for path in (*UNGUARDED, "/v1/new")]
        return {each.status for each in [*paths, *(client.get(router.url + path, headers) for path in ("/v1/models", "/models/m"))]}

    for wrong in ({}, bearer(OTHER_KEY), bearer(""), bearer(ENGINE_KEY[:-1])):
        assert statuses(wrong) == {401}
    assert not hasattr(engine, "last")
    assert statuses(bearer(ENGINE_KEY)) == statuses({"x-api-key": ENGINE_KEY}) == {200}
    assert {client.get(router.url + path).status for path in ("/health", "/readyz", "/livez", "/ping")} == {200}


def test_only_the_listed_keys_of_engines_admit_clients(today):
    file = today.folder / "engine.key"
    file.write_text(f"short\n{OTHER_KEY}\nResearch\nHF_TOKEN={ENGINE_KEY}\n")
    router = today.router([MockEngine()], engine_api_key_file=str(file))

    def admitted():
        return [key for key in ("short", OTHER_KEY, "Research", ENGINE_KEY) if router.complete(BODY, bearer(key)).status == 200]

    assert admitted() == ["short", OTHER_KEY]
    file.write_text("# all are revoked\n")
    router.role.signal(signal.SIGHUP)
    wait_until("no key is left", lambda: not admitted())


def test_key_of_one_model_opens_no_other(today):
    engines = [Recording("m"), Recording("n")]
    keys = zip(engines, (ENGINE_KEY, OTHER_KEY), strict=True)
    sections = [{"url": engine.url, "api_key_file": key_file(today, key)} for engine, key in keys]
    router = today.router([], engine=sections)
    router.wait_for(engines)
    for model, status in (("m", 200), ("n", 401)):
        assert client.post(f"{router.url}/pooling", REQUEST | {"model": model}, {MARK: "1"} | bearer(ENGINE_KEY)).status == status
    assert [each["id"] for each in client.get(f"{router.url}/v1/models", bearer(ENGINE_KEY)).json()["data"]] == ["m"]


@pytest.mark.parametrize("setting", [{"engines_check_keys": True}, {"training": {"enabled": True}}])
def test_engines_can_keep_the_check(today, setting):
    engine = Recording()
    router = today.router([engine], engine_api_key_file=key_file(today, ENGINE_KEY), **setting)
    assert client.post(f"{router.url}/pooling", REQUEST, {MARK: "1"} | bearer(OTHER_KEY)).status == 200
    assert engine.last.headers["authorization"] == f"Bearer {OTHER_KEY}"


def test_pool_without_a_key_check_needs_the_engines_key(today):
    other, pools = Gateway(), [{"name": "n", "policy": "kv"}]
    settings = {"pass_through_url": other.url, "policy": "pass-through", "engine_api_key_file": key_file(today, ENGINE_KEY)}
    router = today.router([MockEngine("m"), MockEngine("n")], pool=pools, **settings)

    def usable(headers):
        listing = client.get(f"{router.url}/v1/models", headers)
        listed = [each["id"] for each in listing.json()["data"]] if listing.status == 200 else listing.status
        return listed, [name for name in "mn" if router.complete(BODY | {"model": name}, headers).status == 200]

    assert usable({}) == (401, [])
    assert usable(GOOD) == (["m"], ["m"])
    assert usable(bearer(ENGINE_KEY)) == (["n"], ["n"])


def test_own_list_of_models_needs_the_other_routers_approval(today):
    other = Gateway()
    other.respond = lambda request: Reply(404) if request.path == "/v1/models" else other.serve(request)
    router = today.router([MockEngine()], pass_through_url=other.url, policy="pass-through")
    assert [client.get(f"{router.url}/v1/models", headers).status for headers in ({}, GOOD)] == [401, 200]


def test_list_of_models_needs_a_tenants_key(today):
    router = today.router([MockEngine()], tenant=tenants(today.folder))
    for path in ("/v1/models", "/v1/models/m", "/models"):
        assert [client.get(router.url + path, headers).status for headers in ({}, key_of("a"))] == [401, 200]


@pytest.mark.parametrize(
    ("headers", "is_foreign"),
    [
        ({"origin": "https://chat.example"}, True),
        ({"origin": "null"}, True),
        ({"origin": "http://127.0.0.1:1"}, True),
        ({"origin": "OWN", "sec-fetch-site": "same-site"}, True),
        ({"origin": "OWN"}, False),
        # A proxy has replaced the host.
        ({"origin": "https://cairn.example", "sec-fetch-site": "same-origin"}, False),
    ],
)
def test_foreign_page_is_no_operator(today, headers, is_foreign):
    engine = Recording()
    router = today.router([engine], cors_origins=["https://chat.example"])
    headers = {name: value.replace("OWN", router.url) for name, value in headers.items()} | {"content-type": "text/plain"}
    for method, path in [*OPERATOR_PATHS, ("POST", "/cairn/drain?seconds=1")]:
        response = client.send(method, router.url + path, b'{"lora_name":"a"}', headers)
        assert (response.status == 403 and b"foreign_origin" in response.body) == is_foreign, (path, str(response))
    is_allowed = not is_foreign or headers["origin"] == "https://chat.example"
    assert client.post(f"{router.url}/v1/fault_tolerance/apply", {}, headers | {MARK: "1"}).status == (200 if is_allowed else 403)


@pytest.mark.parametrize("sign", [{"content-type": "application/json"}, {"content-type": "multipart/form-data", **bearer(OTHER_KEY)}])
def test_page_that_a_gateway_has_allowed_may_use_unlisted_paths(today, sign):
    router = today.router([Recording()])
    headers = {"origin": "https://app.example", "sec-fetch-site": "same-site", MARK: "1", **sign}
    assert client.send("POST", f"{router.url}/v1/images/generations", b"{}", headers).status == 200


def test_console_loads_behind_a_proxy_without_tls(today):
    router = today.router([Recording()])
    proxied = {"origin": "http://console.example"}
    script = re.search(r'src="(console/[^"]+)"', client.send("GET", f"{router.url}/cairn/console").body.decode())[1]
    assert client.send("GET", f"{router.url}/cairn/{script}", b"", proxied).status == 200
    assert client.send("GET", f"{router.url}/cairn/status", b"", proxied).status == 403


def test_section_of_a_hosted_model_has_no_finding(today):
    pools = [{"name": "hosted", "ignored_salt": "accept"}, {"name": "typo"}]
    router = today.router([Recording()], pool=pools, pass_through_url=Recording().url)
    findings = json.loads(client.send("GET", f"{router.url}/cairn/status").body)["findings"]
    assert {finding["pool"] for finding in findings if finding["check"] in ("unmatched_setting", "no_engine")} == {"typo"}


def test_tenants_get_only_known_and_named_paths(today):
    engine = Recording()
    pools = [{"name": "m", "ignored_salt": "accept"}]
    router = today.router([engine], tenant=tenants(today.folder), tenant_paths=["/v1/videos"], pool=pools)

    def status(method, path, key="a"):
        return client.send(method, router.url + path, REQUEST, {MARK: "1"} | key_of(key)).status

    unknown = ["/v1/new", "/v1/omni/sleep", "/v1/messages/batches", "/v1/audio/voices", "/audio/voices", "/v1/videos_admin", "/v1/%6coads"]
    assert {status(method, path) for path in unknown for method in ("GET", "POST", "DELETE")} == {403}
    assert status("GET", f"{CHAT}/batch") == 403 and status("GET", "/v1/new", "nobody") == 401
    assert status("GET", "/v1/videos/../loads") == 404
    assert not hasattr(engine, "last")
    assert {status("POST", path) for path in (AUDIO, "/v1/rerank", "/v1/messages/count_tokens", "/v1/videos", "/v1/videos/a")} == {200}


def test_tenant_path_must_be_below_v1(today):
    with pytest.raises(NotStarted, match=r"tenant_paths\[0\]"):
        today.router([MockEngine()], tenant_paths=["/sleep"])


@pytest.mark.parametrize("has_tenants", [False, True])
def test_engines_get_the_routers_request_id(today, has_tenants):
    """vLLM's MoRIIO connector would connect to these addresses."""
    chosen = "___prefill_addr_host:127.0.0.1,handshake:1,notify:1___decode_addr_"
    engine = Recording()
    router = today.router([engine], access_log=True, **({"tenant": tenants(today.folder)[:1]} if has_tenants else {}))
    headers = {MARK: "1", "x-request-id": chosen, "connection": "x-request-id"} | key_of("a")
    seen = set()
    bodies = {CHAT: {"messages": [{"role": "user", "content": "a"}]}, AUDIO: {}, RESPONSES: {"input": "a", "request_id": chosen}}
    for path, body in bodies.items():
        response = client.post(router.url + path, {"model": "m", **body}, headers)
        assert (response.status, response.headers["x-request-id"]) == (200, chosen)
        assert chosen not in f"{engine.last.headers} {json.dumps(engine.last.json())}"
        seen.add(engine.last.headers["x-request-id"])
    assert len(seen - {None}) == 3
    wait_until("the log has the engines' ids", lambda: all(f'engine_request_id="{each}"' in router.role.text() for each in seen))


def test_tenant_continues_only_its_own_passed_response(today):
    other = OtherRouter(lambda request: Reply(200, {"id": request.json().get("request_id", "resp_of_the_engine")}))
    settings = {"pass_through_url": other.url, "policy": "pass-through", "pass_through_checks_keys": True}
    router = today.router([MockEngine()], tenant=tenants(today.folder), **settings)
    stored = client.post(router.url + RESPONSES, REQUEST, key_of("a")).json()["id"]

    def status(name, key):
        return client.post(router.url + RESPONSES, REQUEST | {"previous_response_id": name}, key_of(key)).status

    assert [status(stored, "a"), status(stored, "b"), status("resp_of_the_engine", "a")] == [200, 404, 404]
    assert other.seen[-1].json()["previous_response_id"] == stored
