"""The names that a client can choose in the requests of vLLM 0.36 and SGLang 1.0.1, and what a router does with a tenant's."""

import copy
import enum
import pathlib
from dataclasses import dataclass
from typing import Any

from mock_engine import MockEngine, Reply, Request

CHAT, COMPLETIONS, RESPONSES = "/v1/chat/completions", "/v1/completions", "/v1/responses"
TOKENS, GENERATE, AUDIO = "/inference/v1/generate", "/generate", "/v1/audio/transcriptions"
# Tells a client's requests from those of the router.
MARK = "x-from-client"
BODIES: dict[str, Any] = {
    CHAT: {"messages": [{"role": "user", "content": "a"}]},
    COMPLETIONS: {"prompt": "a"},
    RESPONSES: {"input": "a"},
    TOKENS: {"token_ids": [1]},
    GENERATE: {"text": "a"},
}


class Fate(enum.Enum):
    OWN = "is made the tenant's own"
    DROPPED = "is removed or null for tenants"
    RESERVED = "is removed for all clients"
    REJECTED = "gets status 400 for tenants"
    HARMLESS = "stays"


@dataclass(frozen=True)
class Name:
    """`where` is a header, or the keys and list positions that lead to a value in the body."""

    fate: Fate
    path: str
    where: str
    engine: str = "vllm"

    def __str__(self) -> str:
        return f"{self.engine} {self.path} {self.where}"

    def request(self, value: Any) -> tuple[Any, dict[str, str]]:
        """The body and headers of a request with this value."""
        body = {"model": "m", **copy.deepcopy(BODIES.get(self.path, {}))}
        if self.where.startswith("x-"):
            return body, {MARK: "1", self.where: value}
        first, *steps = self.where.split(".")
        for step in reversed(steps):
            value = [value] if step == "0" else {step: value}
        return body | {first: value}, {MARK: "1"}

    def value_in(self, request: Request) -> Any:
        """The value that an engine reads."""
        if self.where.startswith("x-"):
            return request.headers[self.where]
        value = request.json()
        for step in self.where.split("."):
            if not value:
                return None
            value = value[0] if step == "0" else value.get(step)
        return value


def rows(fate: Fate, engine: str, paths: str, places: str) -> list[Name]:
    return [Name(fate, path, where, engine) for path in paths.split() for where in places.split()]


PART = "content.0.uuid"
WITH_MESSAGES = f"{CHAT} {CHAT}/render /invocations /v1/messages /tokenize /pooling /classify /cohere/v2/chat"
SCORED = ("query", "queries", "documents.0", "items.0", "text_1", "text_2.0", "data_1", "data_2.0")
TRANSFERS = "kv_transfer_params ec_transfer_params"
NAMES = [
    *rows(Fate.OWN, "vllm", f"{WITH_MESSAGES} /v1/embeddings", f"messages.0.{PART}"),
    *rows(Fate.OWN, "vllm", f"{CHAT}/batch /v1/embeddings", f"messages.0.0.{PART}"),
    *rows(Fate.OWN, "vllm", "/v1/embeddings", f"input.0.{PART} input.0.0.{PART}"),
    *rows(Fate.OWN, "vllm", CHAT, "messages.0.reasoning.uuid"),
    *rows(Fate.OWN, "vllm", f"{RESPONSES} {RESPONSES}/render", f"input.0.{PART} input.0.output.0.uuid previous_input_messages.0.{PART}"),
    *rows(Fate.OWN, "vllm", "/score /v1/rerank", " ".join(f"{member}.{PART}" for member in SCORED)),
    *rows(Fate.OWN, "vllm", TOKENS, "content_parts.0.uuid features.mm_hashes.image.0 multi_modal_uuids.video.0"),
    *rows(Fate.OWN, "vllm", f"{CHAT} {COMPLETIONS} {RESPONSES}", "session_id vllm_xargs.session_id x-session-id"),
    *rows(Fate.OWN, "sglang", f"{CHAT} {GENERATE}", "session_id x-sgl-routing-key"),
    *rows(Fate.OWN, "sglang", f"{GENERATE} /encode", "routing_key"),
    *rows(Fate.DROPPED, "sglang", CHAT, "messages.0.content.0.image_url.content_hash custom_params.supernode_peer"),
    *rows(Fate.DROPPED, "sglang", RESPONSES, "input.0.content.0.image_url.content_hash"),
    *rows(Fate.DROPPED, "sglang", "/v1/decisions", "images.0.content_hash"),
    *rows(Fate.DROPPED, "sglang", GENERATE, "mm_content_hashes.0 mm_hashes.0 image_data.content_hash image_data.0.0.content_hash"),
    *rows(Fate.DROPPED, "sglang", GENERATE, "image_data.0.hash video_data.0.pad_value audio_data.0.hash"),
    *rows(Fate.DROPPED, "sglang", GENERATE, "sampling_params.custom_params.supernode_peer sampling_params.0.custom_params.supernode_peer"),
    *rows(Fate.DROPPED, "sglang", f"{CHAT} {GENERATE} /v1/score", "rid x-override-rid"),
    *rows(Fate.REJECTED, "sglang", f"{CHAT} {COMPLETIONS} {GENERATE}", "session_params.id"),
    *rows(Fate.RESERVED, "vllm", CHAT, f"{TRANSFERS} vllm_xargs.kv_transfer_params vllm_xargs.ec_transfer_params"),
    *rows(Fate.RESERVED, "vllm", TOKENS, f"{TRANSFERS} sampling_params.extra_args.kv_transfer_params"),
    *rows(Fate.RESERVED, "sglang", GENERATE, "bootstrap_room bootstrap_pair_key x-override-bootstrap-room x-sgl-supernode-peer"),
    *rows(Fate.RESERVED, "sglang", GENERATE, "kv_hints lora_id encoder_handoff http_worker_ipc"),
    *rows(Fate.HARMLESS, "vllm", CHAT, "request_id user prompt_cache_key"),
    *rows(Fate.HARMLESS, "vllm", RESPONSES, "prompt_cache_options.comparison_response_id safety_identifier"),
    *rows(Fate.HARMLESS, "vllm", TOKENS, "features.kwargs_refs.image.0.uri"),
    *rows(Fate.HARMLESS, "sglang", GENERATE, "extra_key lora_path conversation_id x-override-conversation-id mm_routing_labels.0"),
    # These are part of the prompt.
    *rows(Fate.HARMLESS, "vllm", CHAT, "tools.0.function.parameters.properties.uuid documents.0.uuid chat_template_kwargs.content.0.uuid"),
    *rows(Fate.HARMLESS, "vllm", CHAT, "messages.0.tool_calls.0.function.arguments.uuid"),
    *rows(Fate.HARMLESS, "vllm", "/v1/messages", f"messages.0.content.0.input.uuid messages.0.content.0.input.{PART}"),
]


class Recording(MockEngine):
    """Accepts every request of a client, and repeats its id, as vLLM does with `--enable-request-id-headers`."""

    def intercept(self, request: Request) -> Reply | None:
        if not request.headers[MARK]:
            return None
        self.last = request
        return Reply(200, {}, {"x-request-id": request.headers["x-request-id"]})


def key_of(tenant: str) -> dict[str, str]:
    return {"authorization": f"Bearer key-of-{tenant}-0123456789abcdef0123456789"}


def tenants(folder: pathlib.Path) -> list[dict[str, str]]:
    """The sections of `a` and `b`, and of `c`, which shares a cache with `a`."""
    (folder / "secret").write_text("secret-0123456789abcdef0123456789")
    for name in "abc":
        (folder / f"{name}.key").write_text(key_of(name)["authorization"].removeprefix("Bearer "))
    shared = {"secret_file": str(folder / "secret")}
    return [{"name": name, "api_key_file": str(folder / f"{name}.key"), **(shared if name in "ac" else {})} for name in "abc"]
