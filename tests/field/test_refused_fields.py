"""A field that the router adds and an engine refuses costs only its feature, and no client can make the router drop a field."""

import json

import client
import pytest
from client_names import key_of, tenants
from faulty_engine import CHAT, MESSAGES, RESPONSES, FaultyEngine, body, error, stream
from mock_engine import Reply, Request, vllm_metrics
from testbed import Router, Testbed
from testkit import ROOT, wait_until

COMPLETIONS = "/v1/completions"


def refusing(field: str, *paths: str) -> FaultyEngine:
    return FaultyEngine(lambda _, request: error(400, "no") if request.path in paths and field in request.json() else None)


def ask(router: Router, path: str, text: str = "hello", tenant: str | None = None, **more: object) -> client.Response:
    content = {"model": "m", "prompt": text, **more} if path == COMPLETIONS else body(path, text, **more)
    return client.post(router.url + path, content, key_of(tenant) if tenant else {})


def with_classes(bed: Testbed, **classes: str) -> list[dict[str, str]]:
    return [each | {"class": classes[each["name"]]} if each["name"] in classes else each for each in tenants(bed.folder)]


def last(engine: FaultyEngine, text: bytes = b"hello") -> dict:
    return next(request.json() for request in reversed(engine.seen) if text in request.body)


def refusals(router: Router) -> list[str]:
    return [each["problem"] for each in router.status()["findings"] if each["check"] == "edit_refused"]


def test_streams_are_served_without_token_ids(today: Testbed) -> None:
    engines = [refusing("return_token_ids", CHAT, COMPLETIONS) for _ in range(4)]
    router = today.router(engines, continue_streams=True, tokenizer=str(ROOT / "crates/tokens/assets"), policy="round-robin")
    today.eventually("the tokenizer", 0, lambda: router.status()["pools"][0]["tokenizer_loaded"])
    for path in (CHAT, COMPLETIONS) * 4:
        response = ask(router, path, stream=True)
        assert response.status == 200 and b"[DONE]" in response.body, response
    assert refusals(router) and all("return_token_ids" in each for each in refusals(router))
    assert all("stream_options" in last(engine) for engine in engines)


def test_responses_are_served_without_the_routers_id(today: Testbed) -> None:
    router = today.router([refusing("request_id", RESPONSES)])
    assert [ask(router, RESPONSES).status for _ in range(2)] == [200, 200]
    assert ["request_id" in each and RESPONSES in each for each in refusals(router)] == [True]


def test_doctor_names_each_refused_field(today: Testbed) -> None:
    fields, index = {"priority", "request_id"}, today.index()
    engine = FaultyEngine(lambda _, request: error(400, "no") if fields & set(request.json()) else None)
    router = today.router([engine], queue={"classes": {"urgent": 5}, "engine_priorities": True}, tenant=with_classes(today, a="urgent"))
    assert ask(router, RESPONSES, tenant="a").status == 200
    said = today.run("doctor", "--index", index, "--router", router.url)
    assert all(f"`{field}` at {RESPONSES}" in said for field in fields), said


@pytest.mark.parametrize("path", [COMPLETIONS, MESSAGES, RESPONSES])
def test_field_stays_at_the_paths_that_accept_it(today: Testbed, path: str) -> None:
    engine = refusing("priority", path)
    queue = {"classes": {"urgent": 5}, "engine_priorities": True}
    router = today.router([engine], queue=queue, tenant=with_classes(today, a="urgent"))
    # An invalid chat shows that chats accept the field. That must not hide the other path's refusal.
    engine.corpse = lambda request: error(400) if b"invalid" in request.body else None
    assert ask(router, CHAT, "invalid", "a").status == 400
    assert [ask(router, each, tenant="a").status for each in (path, CHAT)] == [200, 200]
    assert last(engine)["priority"] == -5


def without_priorities(_: FaultyEngine, request: Request) -> Reply | None:
    """SGLang with `--abort-on-priority-when-disabled`. Its Anthropic API replaces the texts of server errors."""
    if "priority" in request.json() and request.path != MESSAGES:
        return error(503, "Using priority is disabled for this server. Please send a new request without a priority.")
    if "x-override-priority" not in request.headers:
        return None
    scrubbed: dict[str, object] = {"type": "error", "error": {"type": "overloaded_error", "message": "Internal server error"}}
    return stream([scrubbed]) if request.json().get("stream") else Reply(503, scrubbed)


@pytest.mark.parametrize(("first", "streamed"), [(CHAT, False), (MESSAGES, False), (MESSAGES, True)])
def test_disabled_priority_is_left_out_at_all_paths(today: Testbed, first: str, streamed: bool) -> None:
    engine = FaultyEngine(without_priorities)
    engine.owner = "sglang"
    engine.routes["/server_info"] = lambda _: Reply(200, {"version": "1.0.1", "enable_priority_scheduling": False})
    router = today.router([engine], queue={"classes": {"urgent": 5}, "engine_priorities": True}, tenant=with_classes(today, a="urgent"))
    response = ask(router, first, "first", "a", stream=streamed)
    assert response.status == 200 and b"overloaded" not in response.body, response
    assert [ask(router, path, tenant="a").status for path in (MESSAGES, CHAT, COMPLETIONS)] == [200] * 3
    assert sum(b"hello" in request.body for request in engine.generations) == 3
    assert ["refuses `priority`, so" in each for each in refusals(router)] == [True]
    # The known refusal is no reason to repeat an invalid request.
    engine.fault = lambda _, request: error(400) if b"invalid" in request.body else without_priorities(engine, request)
    assert ask(router, CHAT, "invalid", "a").status == 400
    assert sum(b"invalid" in request.body for request in engine.generations) == 1


def test_class_out_of_range_ends_the_priorities_of_all_classes(today: Testbed) -> None:
    engine = FaultyEngine(lambda _, request: error(400, "out of range") if abs(request.json().get("priority", 0)) > 1 else None)
    queue = {"classes": {"high": 10, "low": 1}, "engine_priorities": True}
    router = today.router([engine], queue=queue, tenant=with_classes(today, a="high", b="low"))
    assert [ask(router, CHAT, tenant=name).status for name in "bab"] == [200] * 3
    assert "priority" not in last(engine)


@pytest.mark.parametrize("refuser", [0, 1], ids=["prefill", "decode"])
def test_request_is_served_whole_if_a_transfer_is_refused(today: Testbed, refuser: int) -> None:
    with_blocks = Reply(200, {"choices": [], "kv_transfer_params": {"remote_block_ids": [1]}})
    engines = [FaultyEngine(lambda _, request: with_blocks if "kv_transfer_params" in request.json() else None), FaultyEngine()]
    engines[refuser] = refusing("kv_transfer_params", CHAT)
    # The decode engine has so much to do that the router splits requests.
    for engine, running in zip(engines, (0, 60), strict=True):
        engine.routes["/metrics"] = vllm_metrics(running, running // 3)
    router = today.cluster(engines, [{"role": "prefill"}, {"role": "decode"}])
    wait_until("requests are split", lambda: router.explain(body(CHAT, "hello " * 5_000))["decode"])
    assert [ask(router, CHAT, f"hello {number} " * 5_000).status for number in range(3)] == [200] * 3
    assert ["kv_transfer_params" in each for each in refusals(router)] == [True]


@pytest.mark.parametrize(("setting", "status"), [("reject", 400), ("accept", 200)])
def test_refused_salt_is_left_out_only_if_tenants_may_share(today: Testbed, setting: str, status: int) -> None:
    engine = refusing("cache_salt", COMPLETIONS)
    router = today.router([engine], tenant=tenants(today.folder), pool=[{"name": "m", "ignored_salt": setting}])
    assert [ask(router, COMPLETIONS, tenant="a").status for _ in range(2)] == [status] * 2
    assert ["cache_salt" in each and COMPLETIONS in each for each in refusals(router)] == [True]
    assert ask(router, CHAT, tenant="a").status == 200 and last(engine)["cache_salt"]


@pytest.mark.parametrize("failed_probes", [0, 1])
def test_tenant_cant_make_the_router_drop_a_field(today: Testbed, failed_probes: int) -> None:
    """The engine blames the router's fields for a tenant's request, and may then fail the next request with each field too."""
    fields = ("cache_salt", "priority", "stream_options")
    failures = dict.fromkeys(fields, 0)

    def fault(_: FaultyEngine, request: Request) -> Reply | None:
        named = [field for field in fields if field in request.json()]
        if b"poison" in request.body:
            failures.update(dict.fromkeys(fields, failed_probes))
        elif named and failures[named[0]]:
            failures[named[0]] -= 1
        else:
            return None
        return error(400, json.dumps([{"type": "extra_forbidden", "loc": ["body", field]} for field in named]))

    engine = FaultyEngine(fault)
    queue = {"classes": {"urgent": 5}, "engine_priorities": True}
    sections = with_classes(today, a="urgent", b="urgent")
    router = today.router([engine], queue=queue, tenant=sections, pool=[{"name": "m", "ignored_salt": "accept"}])
    assert ask(router, CHAT, "poison", "a", stream=True).status == 400
    assert ask(router, CHAT, tenant="b", stream=True).status == 200
    assert set(fields) <= set(last(engine)) and not refusals(router)
