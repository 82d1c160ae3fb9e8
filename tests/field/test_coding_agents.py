"""Coding agents ask for models by changing names, and operators follow up their sessions."""

import hashlib
import json

import client
import pytest
from client_names import key_of, tenants
from mock_engine import MockEngine, Reply
from other_router import OtherRouter
from testkit import Port, wait_until


def ask(router, model, headers=None):
    return router.complete({"model": model, "prompt": [7] * 40, "max_tokens": 1}, headers=headers)


def models_seen(engine):
    return {request.json()["model"] for request in engine.seen if request.path == "/v1/completions"}


def test_pattern_takes_only_names_that_mean_nothing_else(today):
    large, small = MockEngine("large"), MockEngine("small", "claude-tuned")
    small.add_adapter("claude-adapter", "small")
    pools = [{"name": "large", "aliases": ["claude-*"], "adapters": ["claude-unloaded"]}]
    pools += [{"name": "small", "aliases": ["claude-haiku-*", "claude-exact"]}]
    pools += [{"name": "claude-at-zero", "adapters": ["claude-waiting"]}]
    router = today.router([large, small], pool=pools, access_log=True, queue={"wait_for_engine_ms": 0})

    assert ask(router, "claude-opus-secret").json()["model"] == "claude-opus-secret"
    assert models_seen(large) == {"large"}
    large.seen.clear()
    assert {ask(router, name).status for name in ("claude-haiku-9", "claude-exact", "claude-tuned", "claude-adapter")} == {200}
    assert [ask(router, name).status for name in ("claude-at-zero", "claude-waiting", "claude-tuned:typo", "gpt")] == [503, 503, 404, 404]
    assert ask(router, "claude-unloaded").status == 404
    assert "large" not in models_seen(large)

    assert "*" not in client.get(f"{router.url}/v1/models").body.decode()
    wait_until("the log has the pattern", lambda: 'model="claude-*"' in router.role.text())
    pages = [client.get(router.url + path).body.decode() for path in ("/metrics", "/cairn/status", "/cairn/decisions")]
    assert "opus-secret" not in "".join([router.role.text(), *pages])


def test_pattern_stays_within_the_models_of_a_tenant(today):
    large, small, other = MockEngine("large"), MockEngine("small"), MockEngine("other")
    limits = [{"models": ["claude-*"]}, {"models": ["small"]}, {"models": ["other"]}]
    limited = [section | limit for section, limit in zip(tenants(today.folder), limits, strict=True)]
    pools = [{"name": "large", "aliases": ["claude-*"]}, {"name": "small", "aliases": ["*"]}]
    router = today.router([large, small, other], pool=pools, tenant=limited)

    for tenant, status, engine in ("a", 200, large), ("b", 200, small), ("c", 403, None):
        for each in large, small:
            each.seen.clear()
        assert ask(router, "claude-opus", key_of(tenant)).status == status
        assert [each for each in (large, small) if models_seen(each)] == [engine] * bool(engine)


def test_pattern_takes_no_request_that_passes_through(today):
    engine, other = MockEngine(), OtherRouter(lambda _: Reply(200, {"choices": []}))
    pools = [{"name": "m", "aliases": ["claude-*"]}]
    router = today.router([engine], pool=pools, policy="pass-through", pass_through_url=other.url)
    assert ask(router, "claude-hosted").status == 200
    assert models_seen(other) == {"claude-hosted"} and not router.status()["savings"]["accounts"]

    unused = Port()
    gone = today.router([engine], pool=pools, policy="pass-through", pass_through_url=f"http://127.0.0.1:{unused.number}")
    assert ask(gone, "claude-hosted").status != 200 and not models_seen(engine)


def test_name_that_a_pattern_has_taken_never_reaches_the_other_router(today):
    engine, other = MockEngine(), OtherRouter(lambda _: Reply(200, {"choices": []}))
    a, b, _ = tenants(today.folder)
    pools, limited = [{"name": "m", "aliases": ["claude-*"]}], [a | {"models": ["m"]}, b]
    router = today.router([engine], pool=pools, tenant=limited, policy="pass-through", pass_through_url=other.url)
    assert [ask(router, name, key_of("a")).status for name in ("m", "claude-hosted")] == [200] * 2
    assert (models_seen(other), models_seen(engine)) == ({"m"}, {"m"})


def test_pattern_needs_the_other_routers_approval_for_its_model(today):
    def respond(request):
        return Reply(200, {"choices": []}) if request.headers.get("authorization") == key_of("a")["authorization"] else Reply(401)

    engine, other = MockEngine(), OtherRouter(respond)
    pools = [{"name": "m", "aliases": ["claude-*"], "policy": "pass-through", "pass_through_url": other.url}]
    router = today.router([engine, MockEngine("second")], pool=pools)
    assert ask(router, "claude-hosted", key_of("b")).status == 403 and not models_seen(engine)
    assert ask(router, "claude-hosted", key_of("a")).status == 200
    assert (models_seen(other), models_seen(engine)) == ({"m"}, {"m"})


@pytest.mark.parametrize("header", ["x-claude-code-session-id", "session-id", "x-session-id"])
def test_session_is_logged_as_a_hash_and_found_by_its_id(today, header):
    router, session = today.router([MockEngine()], access_log=True), "ann@example.org & <b>"
    hashed = hashlib.sha256(session.encode()).hexdigest()[:16]
    ids = [ask(router, "m", {header: name}).headers["x-request-id"] for name in (session, "another", session)]
    wait_until("both turns are logged", lambda: router.role.text().count(f'session_hash="{hashed}"') == 2)
    assert "ann@" not in router.role.text() + client.get(f"{router.url}/cairn/decisions").body.decode()

    for name in session, hashed:
        turns = json.loads(today.run("explain", "--session", name, "--json", "--router", router.url))["turns"]
        assert [(turn["request_id"], turn["request"]["status"], turn["tokens"]) for turn in turns] == [(ids[0], 200, 40), (ids[2], 200, 40)]
    table = today.run("explain", "--session", session, "--router", router.url)
    assert [request in table for request in ids] == [True, False, True]
