"""Some engines ignore `cache_salt` at some paths. Routers use the keys that hold there, and risk no leak and no wrong answer."""

import client
import pytest
from client_names import key_of, tenants
from mock_engine import MockEngine, Reply, sglang, vllm_metrics
from other_router import OtherRouter
from predictions import tokens
from testbed import Router, Testbed
from testkit import Port, wait_until

MESSAGES, CHAT = "/v1/messages", "/v1/chat/completions"
BODY = {"model": "m", "max_tokens": 2, "messages": [{"role": "user", "content": "hello"}], "input": "hello"}
ACCEPT = [{"name": "m", "ignored_salt": "accept"}]
REJECTED = (400, "salt_ignored")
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


def outcome(response: client.Response) -> int | tuple[int, str]:
    return 200 if response.status == 200 else (response.status, response.json()["error"]["code"])


def with_metrics(mock: MockEngine, more: str = "", prefix_caching: bool = True) -> MockEngine:
    page = vllm_metrics()(None).body.replace('block_size="16"', f'block_size="16",enable_prefix_caching="{prefix_caching}"')
    mock.routes["/metrics"] = lambda _: Reply(200, page + more, {"content-type": "text/plain"})
    return mock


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
    router = today.cluster([old, new], [{"events": sockets}, {}], pool=ACCEPT)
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
    router = today.cluster([old], pool=ACCEPT)
    plain = {"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "one two three " * 100}]}
    assert client.post(router.url + CHAT, plain).status == 200
    wait_until("the engine has the prompt", lambda: gpu_tokens(router, plain, "endpoint=messages")[old.url])
    salted = plain | {"cache_salt": "s"}
    assert gpu_tokens(router, salted, "endpoint=messages") == gpu_tokens(router, plain, "endpoint=messages")
    assert gpu_tokens(router, salted, "endpoint=chat") == {old.url: 0}


@pytest.mark.parametrize(
    ("release", "obeying"),
    [
        ("sglang 0.5.23", {CHAT}),
        ("sglang 1.0.1", {CHAT, MESSAGES}),
        ("vllm 0.26.0", {CHAT, "/v1/embeddings", "/v1/score"}),
        ("vllm 0.36.0", {CHAT, MESSAGES, "/v1/embeddings", "/v1/score", "/v2/embed"}),
    ],
)
def test_salted_request_is_served_only_where_salt_counts(today: Testbed, release: str, obeying: set[str]) -> None:
    mock = engine(release)
    paths = (*PATHS, "/v1/of_a_plugin")
    mock.routes["/v1/of_a_plugin"] = mock.routes["/tokenize"] = mock.routes[CHAT]
    router = start(today, [mock])
    found = {path: outcome(client.post(router.url + path, SALTED)) for path in paths}
    assert found == {path: 200 if path in obeying else REJECTED for path in paths}
    assert {path for path in paths if served(mock, path)} == obeying
    assert client.post(router.url + "/tokenize", SALTED).status == 200
    assert {client.post(router.url + path, BODY).status for path in paths} == {200}
    assert not findings(router)


def distrusted(kind: str) -> MockEngine:
    if kind == "old release":
        return engine("sglang 0.5.23")
    if kind == "unknown server":
        return MockEngine(owner="llamacpp", routes={MESSAGES: lambda _: Reply(200, {"choices": []})})
    return with_metrics(engine("vllm 0.36.0"), 'lmcache:num_hit_tokens_total{worker_id="0"} 0.0\n')


@pytest.mark.parametrize("way", ["agent", "no agent", "pass-through"])
@pytest.mark.parametrize("kind", ["old release", "unknown server", "LMCache in the process"])
def test_tenants_never_share_a_cache(today: Testbed, kind: str, way: str) -> None:
    mock, other = distrusted(kind), OtherRouter(lambda _: Reply(200, {"choices": []}))
    settings = {"tenant": tenants(today.folder)}
    if way == "pass-through":
        settings |= {"policy": "pass-through", "pass_through_url": other.url}
    router = start(today, [mock], **settings) if way == "agent" else today.router([mock], **settings)
    response = client.post(router.url + MESSAGES, BODY, key_of("a"))
    assert outcome(response) == REJECTED and "ignored_salt" in response.json()["error"]["message"]
    assert not served(mock) and not served(other)


@pytest.mark.parametrize(
    ("models_of_b", "pool", "expected", "with_salt"),
    [(["m"], [], REJECTED, REJECTED), (["other"], [], 200, REJECTED), (["m"], ACCEPT, 200, 200)],
)
def test_only_a_rival_or_a_salt_makes_a_request_private(
    today: Testbed, models_of_b: list[str], pool: list, expected: object, with_salt: object
) -> None:
    """The tenants a and c have one secret."""
    sections = tenants(today.folder)
    sections[1]["models"] = models_of_b
    router = today.router([distrusted("unknown server"), MockEngine("other")], tenant=sections, pool=pool)
    assert outcome(client.post(router.url + MESSAGES, BODY, key_of("a"))) == expected
    assert outcome(client.post(router.url + MESSAGES, SALTED, key_of("a"))) == with_salt


@pytest.mark.parametrize("has_agent", [True, False])
@pytest.mark.parametrize(("prefix_caching", "expected"), [(False, 200), (True, REJECTED)])
def test_tenants_share_an_engine_without_a_prefix_cache(today: Testbed, has_agent: bool, prefix_caching: bool, expected: object) -> None:
    mock = with_metrics(engine("vllm 0.36.0"), prefix_caching=prefix_caching)
    settings = {"tenant": tenants(today.folder)}
    router = start(today, [mock], **settings) if has_agent else today.router([mock], **settings)
    assert outcome(client.post(router.url + "/v1/audio/transcriptions", BODY, key_of("a"))) == expected


def test_what_only_the_other_router_knows_is_distrusted(today: Testbed) -> None:
    other = OtherRouter(lambda _: Reply(200, {"choices": []}))
    settings = {"policy": "pass-through", "pass_through_url": other.url, "pass_through_checks_keys": True}
    pool = [{"name": "hosted", "ignored_salt": "accept"}]
    router = today.router([engine("vllm 0.36.0")], tenant=tenants(today.folder), pool=pool, **settings)

    def send(path: str, model: str) -> object:
        return outcome(client.post(router.url + path, BODY | {"model": model}, key_of("a")))

    assert [send(CHAT, "alias"), send("/openai/deployments/m/chat/completions", "m")] == [REJECTED] * 2
    assert [send(CHAT, "m"), send(CHAT, "hosted")] == [200] * 2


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
    for release in ("vllm 0.32.0", "vllm 0.36.0"):
        mock, index = with_metrics(engine(release), prefix_caching=False), today.index()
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
    router = start(today, [cached, uncached])
    wait_until("an engine takes the salted request", lambda: client.post(router.url + MESSAGES, SALTED).status == 200)
    assert [client.post(router.url + MESSAGES, SALTED).status for _ in range(5)] == [200] * 5
    assert not served(cached)
    # With several groups, the status would list a tokenizer for each.
    assert not router.status()["pools"][0]["tokenizer"].startswith("for ")
