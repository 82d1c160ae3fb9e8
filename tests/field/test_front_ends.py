"""An engine's Rust front end obeys `cache_salt` in other requests than its Python front end. The mocks behave as in tests/dialects."""

from collections.abc import Callable
from typing import Any

import client
import pytest
from client_names import key_of, tenants
from mock_engine import MockEngine, Reply, Request, sglang, vllm_metrics
from testbed import Router, Testbed

CHAT, COMPLETIONS, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/completions", "/v1/messages", "/v1/responses"
GENERATE, TOKENS = "/generate", "/inference/v1/generate"
USER = {"role": "user", "content": "hello"}
BODIES: dict[str, dict[str, Any]] = {
    CHAT: {"messages": [USER]},
    COMPLETIONS: {"prompt": "hello"},
    MESSAGES: {"messages": [USER], "max_tokens": 2},
    RESPONSES: {"input": "hello"},
    GENERATE: {"text": "hello"},
    TOKENS: {"token_ids": [1, 2]},
}
APART, REJECTED, SHARED = "kept apart", "rejected", "shared"
WAYS = ["agent", "no agent"]

# SGLang's Rust front end has two implementations of chats. The newer one passes the salt. It leaves what it lacks to the older one.
LACKING_FIELDS = "input_ids", "return_token_ids", "return_meta_info", "return_cached_tokens_details", "return_hidden_states", "video_config"
NEVER_NULL = "stream", "logprobs", "frequency_penalty", "reasoning_effort"
IDS_HEADER = "x-sglext-return-input-ids"
# Only the older one refuses these.
REFUSED_FIELDS = "audio", "prediction", "web_search_options", "mm_processor_kwargs"
REFUSAL = {"object": "error", "message": "audio, prediction, web search, and multimodal inputs are not supported", "code": 400}
TOOLS = [{"type": "function", "function": {"name": "f"}}]
FOR_THE_OLDER = [
    *({name: [1] if name == "input_ids" else True} for name in LACKING_FIELDS),
    *({name: None} for name in ("return_meta_info", *NEVER_NULL)),
    {"tools": TOOLS, "tool_choice": "required"},
    {"return_meta_info": True} | dict.fromkeys(REFUSED_FIELDS),
]
FOR_THE_NEWER = [{}, {"return_meta_info": False}, {"temperature": None}, {"n": 2}, {"tools": TOOLS, "tool_choice": "auto"}]


class FrontEnd:
    """`serve` returns the salt that reaches the scheduler, or a refusal."""

    def __init__(self, mock: MockEngine, paths: list[str], serve: Callable[[Request], str | Reply | None]) -> None:
        self.mock, self.salts = mock, []

        def route(request: Request) -> Reply:
            if isinstance(salt := serve(request), Reply):
                return salt
            self.salts.append(salt)
            return Reply(200, {"choices": []})

        mock.routes |= dict.fromkeys(paths, route)

    def router(self, bed: Testbed, way: str = "no agent") -> Router:
        if way == "agent":
            return bed.cluster([self.mock], [{"events": "off"}], tenant=tenants(bed.folder))
        return bed.router([self.mock], tenant=tenants(bed.folder))

    def outcome(self, router: Router, path: str, change: dict | None = None, headers: client.Headers | None = None) -> object:
        """What happens to the same request of two tenants."""
        self.salts.clear()
        body = {"model": "m"} | BODIES[path] | (change or {})
        responses = [client.post(router.url + path, body, key_of(tenant) | (headers or {})) for tenant in "ab"]
        if self.salts:
            return APART if all(self.salts) and len(set(self.salts)) == 2 else SHARED
        return REJECTED if all(each.status == 400 and each.json()["error"]["code"] == "salt_ignored" for each in responses) else responses


def obey(request: Request) -> str | None:
    return request.json().get("cache_salt")


def sglang_in_rust(version: str, reasoning_parser: str | None = None) -> FrontEnd:
    def serve(request: Request) -> str | Reply | None:
        body = request.json()
        if request.path in (COMPLETIONS, MESSAGES):
            return None
        is_for_the_older = request.path != GENERATE and (
            any(body.get(name, False) is not False for name in LACKING_FIELDS)
            or any(body.get(name, False) is None for name in NEVER_NULL)
            or body.get("tool_choice") == "required"
            or request.headers.get(IDS_HEADER) == "1"
            or reasoning_parser == "deepseek-r1"
        )
        if not is_for_the_older:
            return obey(request)
        # A response becomes a chat without these fields.
        is_refused = request.path == CHAT and any(body.get(name) is not None for name in REFUSED_FIELDS)
        return Reply(400, {"error": REFUSAL}) if is_refused else None

    mock = sglang(version=version, frontend="rust", tp_size=1, max_context_length=8_192, reasoning_parser=reasoning_parser)
    return FrontEnd(mock, [CHAT, COMPLETIONS, GENERATE] + [MESSAGES, RESPONSES] * (version == "1.0.1"), serve)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("version", ["0.5.23", "1.0.1"])
def test_sglang_in_rust_gets_only_requests_that_keep_their_salt(today: Testbed, version: str, way: str) -> None:
    engine = sglang_in_rust(version)
    router = engine.router(today, way)
    assert [engine.outcome(router, path) for path in (GENERATE, COMPLETIONS, MESSAGES)] == [APART, REJECTED, REJECTED]
    assert [engine.outcome(router, CHAT, change) for change in FOR_THE_NEWER] == [APART] * len(FOR_THE_NEWER)
    assert [change for change in FOR_THE_OLDER if engine.outcome(router, CHAT, change) not in (APART, REJECTED)] == []
    assert engine.outcome(router, CHAT, headers={IDS_HEADER: "1"}) in (APART, REJECTED)


def test_sglang_in_rust_drops_the_salt_of_some_responses(today: Testbed) -> None:
    engine = sglang_in_rust("1.0.1")
    router = engine.router(today)
    assert engine.outcome(router, RESPONSES, {"tools": [{"type": "function", "name": "f"}], "tool_choice": "required"}) == REJECTED
    assert engine.outcome(router, RESPONSES, headers={IDS_HEADER: "1"}) in (APART, REJECTED)


def test_reasoning_parser_makes_sglang_in_rust_drop_the_salt_of_all_chats(today: Testbed) -> None:
    engine = sglang_in_rust("1.0.1", reasoning_parser="deepseek-r1")
    router = engine.router(today)
    assert [engine.outcome(router, path) for path in (GENERATE, CHAT, RESPONSES)] == [APART, REJECTED, REJECTED]


@pytest.mark.parametrize("info", [{"version": "0.5.22", "frontend": "rust"}, {"version": "0.5.20"}], ids=["0.5.22", "0.5.20"])
def test_older_sglang_in_rust_has_no_salt(today: Testbed, info: dict[str, str]) -> None:
    """It shows no settings, and before 0.5.21 it doesn't name its front end."""
    mock, paths = sglang(), [CHAT, COMPLETIONS, GENERATE]
    names = {"model_path": "/models/m", "served_model_name": "m", "tokenizer_path": "/models/m"}
    shown = info | names | {"max_context_length": 8_192, "max_total_num_tokens": 65_536, "internal_states": [{}]}
    mock.routes["/server_info"] = lambda _: Reply(200, shown)
    engine = FrontEnd(mock, paths, lambda _: None)
    router = engine.router(today)
    assert [engine.outcome(router, path) for path in paths] == [REJECTED] * 3


@pytest.mark.parametrize("way", WAYS)
def test_sglang_in_python_gets_all_of_these_requests(today: Testbed, way: str) -> None:
    paths = [CHAT, COMPLETIONS, MESSAGES, RESPONSES, GENERATE]
    engine = FrontEnd(sglang(version="1.0.1", frontend="python", tp_size=1), paths, obey)
    router = engine.router(today, way)
    assert {engine.outcome(router, path) for path in paths} == {APART}
    assert {engine.outcome(router, CHAT, change) for change in FOR_THE_NEWER + FOR_THE_OLDER} == {APART}


def vllm_in_rust(version: str, paths: list[str]) -> FrontEnd:
    """Its metrics page describes the metrics of all connectors that it knows, also if the engine has none."""
    unused = ["mooncake_store_operation", "nixl_num_failed_transfers"] + ["hf3fs_num_failed_save"] * (version != "0.32.0")
    page = vllm_metrics()(None).body + "".join(f"# TYPE vllm:{name} counter\n" for name in unused) + "# EOF\n"
    routes = {
        "/version": lambda _: Reply(200, {"version": version, "rust_frontend_version": version}),
        "/metrics": lambda _: Reply(200, page, {"content-type": "application/openmetrics-text"}),
    }
    return FrontEnd(MockEngine(owner="vllm-frontend-rs", routes=routes), paths, obey)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("version", ["0.32.0", "0.36.0"])
def test_vllm_in_rust_obeys_the_salt_at_all_its_paths(today: Testbed, version: str, way: str) -> None:
    paths = [CHAT, COMPLETIONS, TOKENS] + [MESSAGES, RESPONSES] * (version != "0.32.0")
    engine = vllm_in_rust(version, paths)
    router = engine.router(today, way)
    assert [engine.outcome(router, path) for path in paths] == [APART] * len(paths)


def test_unused_metrics_of_vllm_in_rust_show_no_store(today: Testbed) -> None:
    """At a store, weights without a name would get a salt."""
    engine = vllm_in_rust("0.32.0", [CHAT])
    assert client.post(today.router([engine.mock]).url + CHAT, {"model": "m"} | BODIES[CHAT]).status == 200
    assert engine.salts == [None]
