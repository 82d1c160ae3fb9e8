"""Some engines ignore `cache_salt` at some paths. Routers use the keys that hold there, report the sharing, and risk no wrong answer."""

import json
import secrets

import client
import pytest
from mock_engine import MockEngine, Reply, sglang, vllm_metrics
from other_router import OtherRouter
from predictions import tokens
from testbed import Router, Testbed
from testkit import Port, wait_until

MESSAGES, CHAT = "/v1/messages", "/v1/chat/completions"
BODY = {"model": "m", "max_tokens": 2, "messages": [{"role": "user", "content": "hello"}], "input": "hello"}
SALTED = BODY | {"cache_salt": "s"}
PATHS = (MESSAGES, CHAT, "/v1/embeddings", "/v2/embed", "/cohere/v2/chat", "/v1/score", "/v1/audio/transcriptions")


def engine(release: str, **info: object) -> MockEngine:
    """`release` is like `sglang 0.5.23`."""
    family, version = release.split()
    of_vllm = {"/version": lambda _: Reply(200, {"version": version})}
    mock = sglang(version=version, **info) if family == "sglang" else MockEngine(routes=of_vllm)
    mock.routes |= dict.fromkeys(PATHS, lambda _: Reply(200, {"choices": []}))
    return mock


def findings(router: Router) -> list[str]:
    return [f"{each['severity']}: {each['problem']}" for each in router.status()["findings"] if each["check"] == "salt_ignored"]


def served(mock: MockEngine, path: str = MESSAGES) -> int:
    return sum(request.path == path for request in mock.seen)


def start(bed: Testbed, engines: list[MockEngine], **settings: object) -> Router:
    return bed.cluster(engines, [{"events": "off"}] * len(engines), **settings)


def with_directory(bed: Testbed, engines: list[MockEngine], **settings: object) -> Router:
    """No folder has the revision's name, so each engine with a storage backend gets a salt of its own."""
    index = bed.index()
    sections = [{"url": each.url, "events": "off", "revision": "v1", "revision_only": True} for each in engines]
    bed.agent(index, sections, directory=[{"path": str(bed.folder / "tier"), "size_gib": 0.01}])
    return bed.router_of(index, engines, **settings)


def gpu_tokens(router: Router, body: dict, query: str = "") -> dict[str, int]:
    return {row["worker"].partition("#")[0]: row["gpu_tokens"] for row in router.explain(body, query)["candidates"]}


def test_each_release_of_a_pool_is_rated_by_its_own_keys(today: Testbed) -> None:
    ports = Port(), Port()
    sockets = {"endpoint": f"tcp://{ports[0]}", "replay_endpoint": f"tcp://{ports[1]}"}
    old, new = today.engine(events={"event_format": "vllm-0.9", **sockets}), today.engine()
    router = today.cluster([old, new], [{"events": sockets}, {}])
    plain = {"model": "m", "prompt": tokens(1, 65), "max_tokens": 1}
    for each in (old, new):
        each.complete(plain)
    wait_until("both engines have the prompt", lambda: gpu_tokens(router, plain) == {old.url: 64, new.url: 64})
    salted = plain | {"cache_salt": "s"}
    assert gpu_tokens(router, salted) == {old.url: 64, new.url: 0}
    new.complete(salted)
    wait_until("the salted prompt counts too", lambda: gpu_tokens(router, salted) == {old.url: 64, new.url: 64})


def test_only_the_ignoring_path_has_unsalted_keys(today: Testbed) -> None:
    old = today.engine(events={"event_format": "sglang-0.5.23"})
    router = today.cluster([old])
    plain = {"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "one two three " * 100}]}
    assert client.post(router.url + CHAT, plain).status == 200
    wait_until("the engine has the prompt", lambda: gpu_tokens(router, plain, "endpoint=messages")[old.url])
    salted = plain | {"cache_salt": "s"}
    assert gpu_tokens(router, salted, "endpoint=messages") == gpu_tokens(router, plain, "endpoint=messages")
    assert gpu_tokens(router, salted, "endpoint=chat") == {old.url: 0}


@pytest.mark.parametrize(
    ("release", "ignoring"),
    [
        ("sglang 0.5.23", {MESSAGES, "/v1/embeddings", "/v1/score"}),
        ("sglang 1.0.1", {"/v1/embeddings", "/v1/score"}),
        ("vllm 0.26.0", {MESSAGES, "/v2/embed", "/cohere/v2/chat"}),
        ("vllm 0.36.0", {"/cohere/v2/chat"}),
    ],
)
def test_path_is_reported_once_a_salted_request_uses_it(today: Testbed, release: str, ignoring: set[str]) -> None:
    router = start(today, [engine(release)])
    assert {client.post(router.url + path, BODY).status for path in PATHS} == {200}
    assert not findings(router)
    assert {client.post(router.url + path, SALTED).status for path in PATHS} == {200}
    found = findings(router)
    assert {path for path in PATHS if any(f" {path} " in each for each in found)} == ignoring
    assert all(each.startswith("error") for each in found)


def test_doctor_fails_for_tenants_until_the_upgrade(today: Testbed) -> None:
    key = today.folder / "a.key"
    key.write_text(secrets.token_hex(24))
    mock, index = engine("sglang 0.5.23"), today.index()
    today.agent(index, [{"url": mock.url, "events": "off"}])
    router = today.router_of(index, [mock], tenant=[{"name": "a", "api_key_file": str(key)}])

    def errors() -> list[str]:
        found = json.loads(today.run("doctor", "--json", "--index", index, "--router", router.url))["findings"]
        return [each["problem"] for each in found if each["severity"] == "error" and MESSAGES in each["problem"]]

    def send() -> int:
        return client.post(router.url + MESSAGES, BODY, {"x-api-key": key.read_text()}).status

    route = mock.routes.pop(MESSAGES)
    assert send() == 404 and not findings(router)
    mock.routes[MESSAGES] = route
    assert send() == 200
    wait_until("doctor names the path", errors, pause=0.5)
    mock.routes["/server_info"] = sglang(version="1.0.1").routes["/server_info"]
    wait_until("the finding ends", lambda: not findings(router))


@pytest.mark.parametrize(("setting", "status"), [("accept", 200), ("reject", 400)])
def test_setting_of_the_pool_ends_the_finding(today: Testbed, setting: str, status: int) -> None:
    mock = engine("sglang 0.5.23")
    router = start(today, [mock], pool=[{"name": "m", "ignored_salt": setting}])
    assert client.post(router.url + MESSAGES, SALTED).status == status
    assert served(mock) == (status == 200)
    assert client.post(router.url + MESSAGES, BODY).status == client.post(router.url + CHAT, SALTED).status == 200
    assert not findings(router)


@pytest.mark.parametrize("modes", [("null",), ("prefill", "decode")])
def test_request_that_could_load_other_files_is_rejected(today: Testbed, modes: tuple[str, ...]) -> None:
    backends = ("file", None)
    mocks = [engine("sglang 0.5.23", disaggregation_mode=mode, hicache_storage_backend=backends[at]) for at, mode in enumerate(modes)]
    router = with_directory(today, mocks)
    assert not findings(router)
    for path in (MESSAGES, "/v1/%6dessages", "/v1/sc%6fre"):
        response = client.post(router.url + path, BODY)
        assert (response.status, response.json()["error"]["code"]) == (400, "salt_ignored"), response
    assert not any(served(mock) for mock in mocks)
    assert any(MESSAGES in each for each in findings(router))
    assert client.post(router.url + CHAT, BODY).status == 200


def test_engine_that_obeys_the_salt_takes_the_request(today: Testbed) -> None:
    old, new = (engine(f"sglang {version}", hicache_storage_backend="file") for version in ("0.5.23", "1.0.1"))
    router = with_directory(today, [old, new], policy="round-robin")
    for path in (MESSAGES, CHAT):
        assert {client.post(router.url + path, BODY).status for _ in range(6)} == {200}
    assert (served(old), served(new)) == (0, 6) and served(old, CHAT)
    assert all(request.json()["cache_salt"] for request in new.seen if request.path == MESSAGES)


def test_other_router_gets_no_request_that_could_be_wrong(today: Testbed) -> None:
    other = OtherRouter(lambda _: Reply(200, {"choices": []}))
    mock = engine("sglang 0.5.23", hicache_storage_backend="file")
    router = with_directory(today, [mock], policy="pass-through", pass_through_url=other.url)
    assert [client.post(router.url + path, BODY).status for path in (MESSAGES, CHAT)] == [400, 200]
    assert (served(other), served(other, CHAT)) == (0, 1)


def test_speech_engine_next_to_a_directory_is_served_after_an_upgrade(today: Testbed) -> None:
    page = vllm_metrics()(None).body.replace('block_size="16"', 'block_size="16",enable_prefix_caching="False"')
    for release in ("vllm 0.32.0", "vllm 0.36.0"):
        mock, index = engine(release), today.index()
        mock.routes["/metrics"] = lambda _: Reply(200, page, {"content-type": "text/plain"})
        directory = {"path": str(today.folder / "tier"), "size_gib": 0.01}
        agent = today.agent(index, [{"url": mock.url, "events": "off"}], directory=[directory])
        url = today.router_of(index, [mock]).url + "/v1/audio/transcriptions"
        wait_until("the engine transcribes", lambda url=url: client.post(url, BODY).status == 200, pause=0.2)
        agent.stop()


def test_first_page_in_the_root_ends_the_salt(today: Testbed) -> None:
    router = with_directory(today, [engine("sglang 0.5.23", hicache_storage_backend="file")])
    assert client.post(router.url + MESSAGES, BODY).status == 400
    wait_until("the agent has claimed the root", lambda: list((today.folder / "tier").glob("cairn-revision-*")))
    (today.folder / "tier" / f"{'ab' * 32}_m-dtype_bfloat16_0_1.bin").write_bytes(b"x")
    wait_until("the path is served", lambda: client.post(router.url + MESSAGES, BODY).status == 200, pause=0.2)


def test_engine_without_a_cache_joins_its_peers_without_their_gaps(today: Testbed) -> None:
    cached, uncached = engine("sglang 0.5.23"), engine("sglang 0.5.23", disable_radix_cache=True)
    router = start(today, [cached, uncached], pool=[{"name": "m", "ignored_salt": "reject"}])
    wait_until("an engine takes the salted request", lambda: client.post(router.url + MESSAGES, SALTED).status == 200)
    assert [client.post(router.url + MESSAGES, SALTED).status for _ in range(5)] == [200] * 5
    assert not served(cached)
    # With several groups, the status would list a tokenizer for each.
    assert not router.status()["pools"][0]["tokenizer"].startswith("for ")
