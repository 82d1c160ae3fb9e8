"""No name that a tenant chooses finds another tenant's state in an engine."""

import json
import random
import signal
from types import SimpleNamespace

import pytest
from client import post, send
from client_names import CHAT, COMPLETIONS, MARK, NAMES, PART, RESPONSES, TOKENS, Fate, Name, Recording, key_of, tenants
from lax_json import ENCODINGS, VALUES
from mock_engine import CUT, MockEngine, Reply, sglang, vllm_metrics
from predictions import tokens
from testbed import Testbed
from testkit import cairn_binary, wait_until

IMAGE = Name(Fate.OWN, CHAT, f"messages.0.{PART}")
# Names must stay apart also where tenants may share a cache.
ACCEPT = [{"name": "m", "ignored_salt": "accept"}]


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    """For each engine type: an engine, two routers with tenants, and one without."""
    with Testbed(cairn_binary(), cairn_binary(), tmp_path_factory.mktemp("names")) as bed:

        def site(engine):
            first, second = (bed.router([engine], tenant=tenants(bed.folder), pool=ACCEPT).url for _ in range(2))
            return SimpleNamespace(engine=engine, first=first, second=second, open=bed.router([engine]).url)

        yield {owner: site(Recording("m", owner=owner)) for owner in ("vllm", "sglang")}


def forwarded(url, engine, name, tenant, value="name-1", **more):
    """The value that the engine gets."""
    body, headers = name.request(value)
    response = post(url + name.path, body | more, headers | key_of(tenant))
    assert response.status == 200, (name, str(response))
    assert response.headers["x-request-id"] == headers.get("x-request-id", response.headers["x-request-id"])
    return name.value_in(engine.last)


@pytest.mark.parametrize("name", NAMES, ids=str)
def test_name_is_own_dropped_rejected_or_harmless(sites, name):
    site = sites[name.engine]
    body, headers = name.request("name-1")
    assert forwarded(site.open, site.engine, name, "a") == (None if name.fate == Fate.RESERVED else "name-1")
    if name.fate != Fate.RESERVED and name.path != RESPONSES:
        assert site.engine.last.body == json.dumps(body).encode()
    if name.fate == Fate.REJECTED:
        response = post(site.first + name.path, body, headers | key_of("a"))
        assert (response.status, response.json()["error"]["code"]) == (400, "name_not_allowed")
        assert forwarded(site.first, site.engine, name, "a", None) is None
        return
    own = forwarded(site.first, site.engine, name, "a")
    if name.fate != Fate.OWN:
        assert own == ("name-1" if name.fate == Fate.HARMLESS else None)
        return
    assert forwarded(site.second, site.engine, name, "a", cache_salt="any") == own
    others = [("a", "name-2"), ("b", "name-1"), ("c", "name-1"), ("b", own), ("c", own)]
    got = [forwarded(site.first, site.engine, name, *other) for other in others]
    assert len({"name-1", own, *got}) == 2 + len(others)


def test_names_that_engines_equate_or_return_stay_equal(sites):
    site = sites["vllm"]

    def got(where, value):
        return forwarded(site.first, site.engine, Name(Fate.OWN, TOKENS, where), "a", value)

    own, key = got("content_parts.0.uuid", "7"), "features.mm_hashes.image.0"
    assert own != "7" and got("content_parts.0.uuid", 7) == own and got("content_parts.0.uuid", None) is None
    # vLLM 0.32 has the name as the key, and 0.36 adds a tag. Responses have the key.
    assert [got(key, value) for value in ("7", own, "uuid:7", f"uuid:{own}")] == [own, own, f"uuid:{own}", f"uuid:{own}"]
    assert got("session_id", "7") == got("x-session-id", "7")


def test_any_spelling_of_a_name_is_replaced_and_nothing_else(sites):
    site, chance = sites["vllm"], random.Random(1)
    values = [*(value for value in VALUES.values() if len(value) < 500), '""', "0", "false", "[]", "{}", '["a",{"uuid":1}]', r'"\u0061"']

    def member(key, value):
        spelled = "".join(chance.choice([letter, letter, f"\\u{ord(letter):04x}"]) for letter in key)
        return "".join(chance.choice(["", " ", "\n"]) + piece for piece in (f'"{spelled}"', ":", value, ""))

    def several(opener, closer, *makers):
        return opener + ",".join(chance.choice(makers)() for _ in range(chance.randrange(4))) + closer

    def other():
        return member(chance.choice(["text", "uuid2", "é"]), chance.choice(values))

    def part():
        return several("{", " }", other, lambda: member("uuid", chance.choice(values)))

    def message():
        return several("{", "}", other, lambda: member("content", several("[", " ]", part, part, lambda: '"a"')))

    def without_names(body, check):
        for each in (part for message in body["messages"] for part in message.get("content", ()) if "uuid" in part):
            check(each["uuid"])
            each["uuid"] = None
        return ascii(body["messages"])

    mark, names = forwarded(site.first, site.engine, IMAGE, "a")[:32], []
    for _ in range(300):
        text = "{" + ",".join(member("messages", several("[", "]", message)) for _ in range(2)) + ',"model":"m"}'
        body = text.encode(chance.choice(ENCODINGS), "surrogatepass")
        assert post(site.first + CHAT, body, {MARK: "1"} | key_of("a")).status == 200, ascii(text)
        assert without_names(json.loads(site.engine.last.body), names.append) == without_names(json.loads(body), id), ascii(text)
    assert len(names) > 30 and all(isinstance(name, str) and name.startswith(mark) for name in names)


def test_names_and_their_nesting_are_bounded(sites):
    def status(parts):
        return post(sites["vllm"].first + TOKENS, f'{{"content_parts":{parts}}}'.encode(), {MARK: "1"} | key_of("a")).status

    assert [status(json.dumps([{"uuid": 1}] * count)) for count in (16_384, 16_385)] == [200, 400]
    assert status("[" * 60_000 + '{"uuid":1}' + "]" * 60_000) == 200


class Storing(MockEngine):
    """Finds a stored response by its id alone."""

    def __init__(self):
        super().__init__()
        self.lookups = 0

    def intercept(self, request):
        if "esponses" not in request.path:
            return None
        # The router sends requests of its own to render prompts.
        self.lookups += "_c1" in request.path or b"previous" in request.body
        return Reply(200, {"id": (request.json() or {}).get("request_id")})


def test_stored_response_is_only_found_by_its_tenant(today):
    engine = Storing()
    first, second = (today.router([engine], tenant=tenants(today.folder)) for _ in range(2))
    stored = post(first.url + RESPONSES, {"input": "a", "request_id": "resp_mine"}, key_of("b")).json()["id"]
    assert stored != "resp_mine" and len(stored) <= 64

    def statuses(name, key):
        escaped = f"%72{name[1:-1]}%{ord(name[-1]):02x}"
        body = json.dumps({"input": "a", "previous_response_id": name})
        twice = '{"previous_response_id":null,' + body[1:].replace("_id", r"_\u0069d")
        uses = [("GET", f"/{name}", ""), ("GET", f"/{escaped}?stream=true", ""), ("DELETE", f"/{name}/", "")]
        uses += [("POST", f"/{name}/cancel", ""), ("POST", "", body), ("POST", "", twice), ("POST", "/render", body)]
        return {send(method, second.url + RESPONSES + path, data.encode(), key).status for method, path, data in uses}

    assert statuses(stored, key_of("a")) == {404} and engine.lookups == 0
    assert statuses(stored, key_of("b")) == {200}
    # A router without tenants and the engine itself make ids without an owner.
    assert statuses(stored[:55], key_of("b")) == statuses("resp_0123", key_of("b")) == {404}
    (today.folder / "b.key").write_text(key_of("new")["authorization"].removeprefix("Bearer "))
    second.role.signal(signal.SIGHUP)
    wait_until("the id works with the new key", lambda: statuses(stored, key_of("new")) == {200})


def session_ids(router, engines):
    """For two tenants, the sessions that the engines get for one request each."""
    found = []
    for tenant in "ab":
        for engine in engines:
            engine.seen.clear()
        body = {"model": "m", "prompt": tokens(ord(tenant), 4_000), "max_tokens": 5, "session_id": "s"}
        assert router.complete(body, {"x-session-id": "s"} | key_of(tenant)).status == 200
        wait_until("both requests", lambda: sum(len(engine.completions()) for engine in engines) >= 2)
        requests = [request for engine in engines for request in engine.completions()]
        found.append({name for request in requests for name in (request.json()["session_id"], request.headers["x-session-id"])})
    return found


def assert_own(found):
    assert [len(names) for names in found] == [1, 1] and len({"s"}.union(*found)) == 3, found


def test_retry_has_the_same_own_names(today):
    engines, cuts = [MockEngine(), MockEngine()], iter([CUT, None] * 2)
    for engine in engines:
        engine.routes[COMPLETIONS] = lambda request, engine=engine: next(cuts) or engine.complete(request)
    assert_own(session_ids(today.router(engines, tenant=tenants(today.folder)), engines))


def test_both_engines_of_a_vllm_split_get_own_names(today):
    params = {"do_remote_prefill": True, "do_remote_decode": False, "remote_engine_id": "p", "remote_block_ids": [[1, 2]]}
    prefilled = Reply(200, {"choices": [{"index": 0, "text": "a", "finish_reason": "length"}], "kv_transfer_params": params})
    # The decode engine has so much to do that the router splits requests.
    busy = MockEngine(routes={"/metrics": vllm_metrics(running=60, waiting=20)})
    engines = [MockEngine(routes={COMPLETIONS: lambda _: prefilled, "/metrics": vllm_metrics()}), busy]
    router = today.cluster(engines, [{"role": role, "events": "off"} for role in ("prefill", "decode")], tenant=tenants(today.folder))
    body = {"model": "m", "prompt": tokens(1, 4_000), "max_tokens": 5}
    wait_until("requests are split", lambda: post(f"{router.url}/cairn/explain", body, key_of("a")).json()["decode"])
    assert_own(session_ids(router, engines))


def test_both_engines_of_an_sglang_split_get_own_names(today):
    engines = [sglang(disaggregation_mode=mode, disaggregation_bootstrap_port=8998) for mode in ("prefill", "decode")]
    prefill, decode = engines

    def after_the_prefill(request):
        """As in SGLang. A response without a prefill would make the router cancel the prefill's request."""
        wait_until("the prefill engine has the request", prefill.completions)
        return decode.complete(request)

    decode.routes[COMPLETIONS] = after_the_prefill
    assert_own(session_ids(today.cluster(engines, [{"events": "off"}] * 2, tenant=tenants(today.folder)), engines))


def test_other_router_gets_own_names_for_any_model_and_path(today):
    other = Recording()
    settings = {"pass_through_url": other.url, "policy": "pass-through", "pass_through_checks_keys": True}
    router = today.router([MockEngine()], tenant=tenants(today.folder), pool=[*ACCEPT, ACCEPT[0] | {"name": "unknown"}], **settings)
    for name in (IMAGE, Name(Fate.OWN, CHAT, "x-session-id")):
        azure = Name(Fate.OWN, "/openai/deployments/m/chat/completions", name.where)
        ways = [(name, "m"), (name, "unknown"), (azure, "m")]
        assert_own([{forwarded(router.url, other, way, tenant, "s", model=model) for way, model in ways} for tenant in "ab"])
    foreign = {"input": "a", "previous_response_id": "resp_c1" + "0" * 56}
    for path in (RESPONSES, f"/openai{RESPONSES}"):
        assert post(router.url + path, foreign, {MARK: "1"} | key_of("a")).status == 404


def test_empty_name_makes_no_session(sites):
    site = sites["vllm"]
    for where in ("routing_key", "vllm_xargs.session_id", "x-session-id", "x-sgl-routing-key"):
        assert forwarded(site.first, site.engine, Name(Fate.OWN, CHAT, where), "a", "") == "", where
    # SGLang would keep one session with the empty name for all tenants.
    assert forwarded(site.first, site.engine, Name(Fate.OWN, CHAT, "session_id"), "a", "") is None


def test_only_requests_that_may_reach_an_engine_are_edited(today):
    other = Recording()
    settings = {"pass_through_url": other.url, "policy": "pass-through", "pass_through_checks_keys": True}
    router = today.router([MockEngine()], tenant=tenants(today.folder), pass_through_paths=["/key/", "/own/"], pool=ACCEPT, **settings)
    names = {"session_id": "s", "request_id": "r", "rid": "r", "kv_transfer_params": {}, "data_parallel_rank": 1}
    for path, more, is_edited in [
        ("/key/generate", {"models": ["m"]}, False),
        ("/own/generate", {"text": "a"}, True),
        ("/own/chat", {"messages": []}, True),
        ("/own/v1/new", {}, True),
    ]:
        assert post(router.url + path, names | more, {MARK: "1", "x-session-id": "s"} | key_of("a")).status == 200
        kept = [other.last.json().get(name) == value for name, value in names.items()] + [other.last.headers["x-session-id"] == "s"]
        assert kept == [not is_edited] * 6, path
