"""The other router checks keys and quotas, adds the engines' key, and has its own names and paths. A switch loses none of that silently."""

import json
import ssl
import subprocess

import client
import pytest
from mock_engine import CUT, MockEngine, Reply, answer_after, events
from other_router import OtherRouter, checks, pool_of, steady_clients
from test_pass_through import PASS, USAGE, fleet, switch, text, total
from test_trial import LONG, SLOS, Trial, by_name, error_of
from testkit import HANG_SECONDS, tool, wait_until

BODY = {"model": "m", "prompt": "a"}
GOOD = {"authorization": "Bearer good"}
ENGINE_KEY = "e" * 32


def rejection(status):
    return Reply(status, {"error": {"message": "no", "code": status}})


class Gateway(OtherRouter):
    """Serves the models `m` and `alias` to the requests that `admits` accepts."""

    def __init__(self, admits=lambda request: request.headers["authorization"] == GOOD["authorization"], denial=None):
        super().__init__(self.serve)
        self.admits, self.denial = admits, denial or rejection(401)
        self.models["alias"] = None

    def serve(self, request):
        if not self.admits(request):
            return self.denial
        return self.complete(request) if request.body else Reply(200, self.model_list())


class LockedEngine(MockEngine):
    def intercept(self, request):
        return rejection(401) if request.path.startswith("/v1") and request.headers["authorization"] != f"Bearer {ENGINE_KEY}" else None


def key_file(bed, key):
    (bed.folder / key).write_text(key)
    return str(bed.folder / key)


def switched(bed, engine, other, **settings):
    index, router = fleet(bed, [engine], other, policy=PASS, **settings)
    switch(bed, index, [router], "kv")
    return router


def until_cairn_routes(router, engine, headers):
    before = len(engine.completions())

    def is_routed():
        assert router.complete(BODY, headers).status == 200
        return len(engine.completions()) > before

    wait_until("Cairn routes", is_routed)


def finding(router, check):
    [found] = [each for each in router.status()["findings"] if each["check"] == check]
    return found


@pytest.mark.parametrize(
    ("header", "denial"),
    [
        ("authorization", rejection(401)),
        ("x-litellm-api-key", rejection(400)),
        ("x-team", rejection(500)),
        ("cookie", Reply(302, "", {"location": "/login"})),
        ("x-api-key", Reply(200, {"login": "/sso"})),
    ],
)
def test_only_approved_callers_reach_the_engines(today, header, denial):
    engine, good = MockEngine("m", "secret"), {header: "good"}
    other = Gateway(lambda request: request.headers[header] == "good" and request.json()["model"] == "m", denial)
    router = switched(today, engine, other)
    until_cairn_routes(router, engine, good)
    stored = {"model": "m", "input": "a", "previous_response_id": "resp_c1" + "0" * 48}

    def statuses_of_strangers():
        responses = [router.complete(BODY, headers) for headers in ({}, {header: "bad"}, {"via": other.seen[0].headers["via"]})]
        responses += [router.complete({**BODY, "model": "secret"}, good), client.post(f"{router.url}/v1/responses", stored)]
        return {response.status for response in responses}

    assert statuses_of_strangers() | statuses_of_strangers() == {denial.status}
    other.respond = lambda _: CUT
    assert statuses_of_strangers() == {502} and router.complete(BODY, good).status == 200
    assert len(engine.completions()) == 2 and not [each for each in engine.seen if each.path == "/v1/responses"]


def test_outage_in_pass_through_serves_only_known_callers(today):
    engine, other = MockEngine(), Gateway()
    router = today.router([engine], policy=PASS, pass_through_url=other.url)
    assert router.complete(BODY, GOOD).status == 200 and total(router, "key_checks_total") == 0
    other.respond = lambda _: CUT
    assert [router.complete(BODY, headers).status for headers in (GOOD, {})] == [200, 502] and len(engine.completions()) == 1
    assert router.complete({**BODY, "model": "alias"}, GOOD).status == 502 and client.get(f"{router.url}/v1/models").status == 502


@pytest.mark.parametrize("status", [401, 400, 429, 500])
def test_revoked_key_stops_working_in_cairns_turn(today, status):
    engine, other = MockEngine(), Gateway(denial=rejection(status))
    router = today.router([engine], policy=PASS, pass_through_url=other.url)
    Trial(today, [router], other.url, *LONG)
    until_cairn_routes(router, engine, GOOD)
    other.admits = lambda _: False
    wait_until("the key is rejected", lambda: router.complete(BODY, GOOD).status == status)
    assert {router.complete(BODY, GOOD).status for _ in range(20)} == {status}


@pytest.mark.parametrize("status", [403, 400])
def test_rejections_are_no_misses_of_the_rival(today, status):
    other = Gateway(lambda request: request.json()["prompt"] != "forbidden", rejection(status))
    router = today.router(by_name(2), policy=PASS, pass_through_url=other.url, pass_through_checks_keys=False)
    with steady_clients([router.url] * 2), steady_clients([router.url], lambda: {**BODY, "prompt": "forbidden"}):
        # A verdict needs four pairs, and a pause of a busy machine can leave one without requests.
        report = Trial(today, [router], other.url, "--duration", "16s", "--slice", "1s", "--accept-changes").finish()
    assert report["verdict"] != "better" and report["all"]["rival"]["met"] == report["all"]["rival"]["requests"] > 0, report
    assert f"status {status}" in str(report["warnings"])


def test_approved_callers_get_the_engines_key(today):
    engine, other = LockedEngine(), Gateway()
    router = today.router(
        [engine], pass_through_url=other.url, pass_through_checks_keys=True, engine_api_key_file=key_file(today, ENGINE_KEY)
    )
    until_cairn_routes(router, engine, GOOD)
    assert router.complete(BODY).status == 401 and not [each for each in other.seen if ENGINE_KEY in str(each.headers)]


def test_policy_of_a_pool_does_not_end_explicit_key_checks(today):
    engine, pools = MockEngine(), [{"name": "m", "policy": "kv"}]
    router = today.router([engine], pass_through_url=Gateway().url, pass_through_checks_keys=True, pool=pools)
    assert router.complete(BODY).status == 401
    until_cairn_routes(router, engine, GOOD)


def test_trial_does_not_start_without_the_engines_key(today):
    other, key = OtherRouter(), key_file(today, ENGINE_KEY)
    unchecked = {"pass_through_checks_keys": False, "engines_check_keys": True}
    router = today.router([LockedEngine()], policy=PASS, pass_through_url=other.url, engine_api_key_file=key, **unchecked)
    assert router.complete(BODY, GOOD).status == 200
    error = error_of(today, router, "--against", other.url, *SLOS)
    assert "adds the engines' API key" in error and "pass_through_checks_keys = true" in error


@pytest.mark.parametrize(
    ("settings", "status", "model", "check"),
    [
        ({"policy": PASS}, 429, "m", "switch_quotas"),
        ({"policy": PASS, "pass_through_checks_keys": False}, 401, "m", "switch_keys"),
        ({}, 401, "m", "switch_keys"),
        ({"pass_through_checks_keys": False}, 200, "alias", "switch_models"),
    ],
)
def test_commands_stop_at_a_change_that_clients_would_notice(today, settings, status, model, check):
    other = Gateway(lambda _: status == 200, rejection(status))
    index, router = fleet(today, [MockEngine()], other, **settings)
    switch(today, index, [router], PASS)
    assert router.complete({**BODY, "model": model}, GOOD).status == status
    wait_until("the index has the finding", lambda: check in today.run("status", "--json", "--index", index))
    remedy, command = finding(router, check)["change"], [today.today, "policy", "m", "kv", "--index", index]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_SECONDS, check=False)
    assert done.returncode == 1 and remedy in done.stderr and pool_of(router)["policy"] == PASS
    assert remedy in error_of(today, router, "--against", other.url, *SLOS)
    assert f"[{check}]" in today.run("doctor", "--index", index, "--router", router.url)
    assert "now uses" in today.run(*command[1:], "--accept-changes")


def test_aliases_and_paths_outlast_the_switch_and_are_named(today):
    engine, other = MockEngine(), Gateway()
    router = switched(today, engine, other, pass_through_paths=["/key/"])
    assert router.complete({**BODY, "model": "alias"}, GOOD).status == 200
    for path in ["/v1/models", "/models", "/key/info"]:
        assert client.get(router.url + path).status == 401 and b"alias" in client.get(router.url + path, GOOD).body
    assert client.post(f"{router.url}/openai/deployments/m/completions", BODY, GOOD).status == 200
    assert client.post(f"{router.url}/sleep/now", BODY, {**GOOD, "origin": "https://chat.example"}).status == 404
    assert not engine.completions() and "/sleep/now" not in {each.path for each in other.seen}
    for check, named in [
        ("models", ": alias."),
        ("paths", "/key, /openai."),
        ("lost_paths", "/sleep,"),
        ("origins", "https://chat.example"),
    ]:
        assert named in finding(router, f"switch_{check}")["problem"]
    engine.models["alias"] = None
    wait_until("the engines have the alias", lambda: "switch_models" not in checks(router))


def test_alias_of_a_pool_looks_the_same_from_both_routers(today):
    engine, other, body = MockEngine(), Gateway(), {**BODY, "model": "alias"}
    index, router = fleet(today, [engine], other, policy=PASS, pool=[{"name": "m", "aliases": ["alias"]}])
    passed = router.complete(body, GOOD).body
    switch(today, index, [router], "kv")
    wait_until("Cairn gives the same response", lambda: router.complete(body, GOOD).body == passed and engine.completions())
    assert [each.json()["model"] for each in engine.completions()] == ["m"]
    assert router.complete(body).status == 401 and "switch_models" not in checks(router)
    engine.routes["/v1/completions"] = lambda _: events({"model": "m", **text("a")}, {"model": "m", **text("b", "length")})
    assert router.complete({**body, "stream": True}, GOOD).body.count(b'"model": "alias"') == 2


def test_drain_and_findings_name_what_only_the_other_router_does(today):
    engines, other = by_name(2), OtherRouter(lambda _: Reply(200, text("a"), {"x-cost": "1"}))
    index, router = fleet(today, engines, other, policy=PASS)
    assert router.complete(BODY).status == 200 and "x-cost" in finding(router, "switch_headers")["problem"]
    drain = today.start("drain", ["drain", engines[0].url, "--wait", "--index", index, "--router", router.url])
    assert drain.wait() == 0 and "take the engine out of that router" in drain.text()


def test_tenant_keys_in_headers_of_azure_and_litellm_reach_no_engine(today):
    engine, key = MockEngine(), "t1" * 16
    router = today.router([engine], tenant=[{"name": "a", "api_key_file": key_file(today, key)}])
    sent = {"api-key": key}, {"x-litellm-api-key": f"Bearer {key}", **GOOD}, {"api-key": "wrong"}
    assert [router.complete(BODY, headers).status for headers in sent] == [200, 200, 401]
    assert not [each for each in engine.seen if key in str(each.headers)]


def test_paths_without_v1_work_with_both_routers(today):
    engine, other = MockEngine(), OtherRouter()
    for settings in [{"policy": PASS, "pass_through_url": other.url}, {}]:
        assert client.post(f"{today.router([engine], **settings).url}/completions", BODY).status == 200
    assert [each.path for each in other.seen] == ["/completions"] and len(engine.completions()) == 1


def test_tenants_can_keep_the_keys_of_the_other_router(today):
    key = {"authorization": f"Bearer {'t1' * 16}"}
    engine, other = MockEngine(), Gateway(lambda request: request.headers["authorization"] == key["authorization"])
    router = switched(
        today, engine, other, pass_through_checks_keys=True, tenant=[{"name": "a", "api_key_file": key_file(today, "t1" * 16)}]
    )
    until_cairn_routes(router, engine, key)
    assert [router.complete({**BODY, "model": "alias"}, headers).status for headers in (key, GOOD)] == [200, 401]


@pytest.mark.parametrize("bound_to", ["url", "client", "setting"])
def test_route_that_is_bound_to_a_host_is_found(today, bound_to):
    other = Gateway(lambda request: request.headers["host"] == host, rejection(404))
    host = {"url": other.url.removeprefix("http://"), "client": "llm.example", "setting": "inner.example"}[bound_to]
    router = today.router([MockEngine()], policy=PASS, pass_through_url=other.url, pass_through_host=host if bound_to == "setting" else "")
    assert {router.complete(BODY, {"host": "llm.example"}).status for _ in range(5)} == {200}
    assert len(other.seen) == (6 if bound_to == "client" else 5)
    assert router.complete({**BODY, "model": "unknown"}, {"host": "admin.example"}).status == 404
    assert bound_to == "client" or {each.headers["host"] for each in other.seen} == {host}


def test_probe_at_a_hung_engine_does_not_condemn_the_router(today):
    engine, other, delays = MockEngine(), OtherRouter(answer_after(7)), iter([60, 0, 60])
    other.options = lambda request: answer_after(next(delays, 0))(request)
    router = today.router([engine], policy=PASS, pass_through_url=other.url, pass_through_checks_keys=False)
    assert router.complete(BODY).status == 200 and not engine.completions() and next(delays, None) is None


@pytest.mark.parametrize("trusted_by", ["system", "tls_ca_file", "nobody"])
def test_certificate_of_the_other_router_is_verified(today, monkeypatch, trusted_by):
    key, cert = str(today.folder / "key.pem"), str(today.folder / "cert.pem")
    options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([tool("openssl"), *options.split(), "-addext", "basicConstraints=CA:FALSE", "-keyout", key, "-out", cert], check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cert, key)
    other = OtherRouter(tls=tls)
    if trusted_by == "system":
        monkeypatch.setenv("SSL_CERT_FILE", cert)
    security = {"tls_ca_file": cert} if trusted_by == "tls_ca_file" else {}
    router = today.router([MockEngine()], policy=PASS, pass_through_url=other.url, security=security)
    assert (router.complete(BODY).status, len(other.seen)) == ((502, 0) if trusted_by == "nobody" else (200, 1))
    assert trusted_by != "nobody" or "SSL_CERT_FILE" in finding(router, "pass_through_failed")["change"]


@pytest.mark.parametrize("choices", [[], [{"index": 0, "delta": {}}], [{"index": 0, "text": "", "finish_reason": None}]])
def test_clients_get_no_usage_event_that_cairn_requested(today, choices):
    def respond(request):
        usage = [{"choices": choices, "usage": USAGE}] if "stream_options" in request.json() else []
        return events(text("a"), text("", "length"), *usage)

    other = OtherRouter(respond)
    router = today.router([MockEngine()], policy=PASS, pass_through_url=other.url)
    plain = router.complete({**BODY, "stream": True}).body
    Trial(today, [router], other.url, "--duration", "1h")
    wait_until("the trial watches", lambda: pool_of(router)["in_trial"])
    assert router.complete({**BODY, "stream": True}).body == plain and "stream_options" in other.seen[-1].json()
    assert json.dumps(USAGE).encode() in router.complete({**BODY, "stream": True, "stream_options": {"include_usage": True}}).body
