"""Requests for every path that runs the model, and for the fields and headers that select other code at that path."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

CHAT, COMPLETIONS, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages"
# Longer than the prompts of a router's probes.
TEXT, IDS = "Each tenant has blocks of its own. " * 8, list(range(100, 180))
USER = [{"role": "user", "content": TEXT}]
CALL = {"role": "assistant", "content": "", "tool_calls": [{"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}]}
SCHEMA = {"type": "object", "properties": {"a": {"type": "string"}}}
FUNCTION = {"name": "f", "description": "d", "parameters": SCHEMA}
WITH_PATTERN = FUNCTION | {"parameters": {"type": "object", "properties": {"a": {"type": "string", "pattern": "a"}}}}
OF_IDS = {"token_ids": IDS, "sampling_params": {"max_tokens": 7}}
LABELS = {"query": TEXT, "items": ["a", "b"], "label_token_ids": [70, 71]}
PAIR, DOCUMENTS = {"text_1": TEXT, "text_2": TEXT}, {"query": TEXT, "documents": [TEXT, TEXT]}

# The smallest body of each path. The paths for audio need a model that these tests lack, and no engine is trusted there.
BODIES: dict[str, dict[str, Any]] = {
    CHAT: {"messages": USER, "max_tokens": 7},
    COMPLETIONS: {"prompt": TEXT, "max_tokens": 7},
    RESPONSES: {"input": TEXT, "max_output_tokens": 7},
    MESSAGES: {"messages": USER, "max_tokens": 7},
    "/generate": {"text": TEXT},
    "/invocations": {"messages": USER},
    "/inference/v1/generate": OF_IDS,
    "/skyrl/v1/generate": OF_IDS,
    "/v1/chat/completions/batch": {"messages": [USER, USER], "max_tokens": 7},
    "/generative_scoring": LABELS,
    "/v1/decisions": {"input": TEXT, "questions": [{"type": "predicate", "name": "a", "instructions": "Is it so?"}]},
    "/v1/systemone": {"state": TEXT, "questions": {"a": {"type": "choice", "instructions": "Which?", "criteria": {"b": "B", "c": "C"}}}},
    "/cohere/v2/chat": {"messages": USER, "max_tokens": 7},
    "/v1/embeddings": {"input": TEXT},
    "/v2/embed": {"texts": [TEXT], "embedding_types": ["float"]},
    "/encode": {"text": TEXT},
    "/pooling": {"input": TEXT},
    "/classify": {"input": TEXT, "text": TEXT},
    "/v1/classify": {"input": TEXT},
    "/score": PAIR,
    "/v1/score": PAIR,
    "/rerank": DOCUMENTS,
    "/v1/rerank": DOCUMENTS,
    "/v2/rerank": DOCUMENTS,
    "/vertex_generate": {"instances": [{"text": TEXT}]},
    "/api/chat": {"messages": USER, "stream": False},
    "/api/generate": {"prompt": TEXT, "stream": False},
}


@dataclass(frozen=True)
class Case:
    path: str
    name: str
    body: dict[str, Any]
    headers: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.path} {self.name}"


def tool_variants(path: str) -> dict[str, dict[str, Any]]:
    def wrapped(function: dict[str, Any]) -> dict[str, Any]:
        return {"type": "function"} | (function if path == RESPONSES else {"function": function})

    tools = {"tools": [wrapped(FUNCTION)]}
    return {
        "tools": tools,
        "unused tools": tools | {"tool_choice": "none"},
        "required tool": tools | {"tool_choice": "required"},
        "named tool": tools | {"tool_choice": wrapped({"name": "f"})},
        "strict tool": {"tools": [wrapped(FUNCTION | {"strict": True})]},
        "tool with a pattern": {"tools": [wrapped(WITH_PATTERN)]},
    }


Changes = dict[str, dict[str, Any]]
SAMPLING: Changes = {"choices": {"n": 2}, "beam search": {"n": 2, "use_beam_search": True}, "echo": {"echo": True}}
OF_CHATS: Changes = (
    SAMPLING
    | tool_variants(CHAT)
    | {
        "ids": {"input_ids": IDS},
        "schema": {"response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": SCHEMA}}},
        "logprobs": {"logprobs": True, "top_logprobs": 2},
        "effort": {"reasoning_effort": "low"},
        "parts": {"messages": [{"role": "user", "content": [{"type": "text", "text": TEXT}]}]},
        "tool result": {"messages": [*USER, CALL, {"role": "tool", "tool_call_id": "1", "content": "r"}]},
        "odd reasoning": {"messages": [*USER, {"role": "assistant", "content": "a", "reasoning_content": []}, *USER]},
        "continued": {
            "messages": [*USER, {"role": "assistant", "content": "a"}],
            "continue_final_message": True,
            "add_generation_prompt": False,
        },
        "huge number": {"top_k": 2**63},
        "disarmed": {"return_meta_info": True, "web_search_options": None, "mm_processor_kwargs": None, "prediction": None},
    }
)
INPUTS: Changes = {"texts": {"input": [TEXT, TEXT]}, "ids": {"input": IDS}}
# Changes of the smallest body that `field_cases` can't guess.
VARIANTS: dict[str, Changes] = {
    CHAT: OF_CHATS,
    COMPLETIONS: SAMPLING | {"texts": {"prompt": [TEXT, TEXT]}, "ids": {"prompt": IDS}, "lists of ids": {"prompt": [IDS, IDS]}},
    RESPONSES: tool_variants(RESPONSES)
    | {"items": {"input": USER}, "schema": {"text": {"format": {"type": "json_schema", "name": "a", "schema": SCHEMA}}}},
    MESSAGES: {"system": {"system": "a"}, "tools": {"tools": [{"name": "f", "input_schema": SCHEMA}]}},
    "/generate": {
        "texts": {"text": [TEXT, TEXT]},
        "ids": {"text": None, "input_ids": IDS},
        "choices": {"sampling_params": {"n": 2}},
        "choices of texts": {"text": [TEXT, TEXT], "sampling_params": {"n": 2}},
    },
    "/invocations": {"required tool": OF_CHATS["required tool"], "ids": OF_CHATS["ids"]},
    "/inference/v1/generate": {"choices": {"sampling_params": {"max_tokens": 7, "n": 2}}},
    "/v1/embeddings": INPUTS,
    "/pooling": INPUTS,
}
# Other kinds of body at the same path.
OTHER_BODIES = [
    Case("/invocations", "completion", BODIES[COMPLETIONS]),
    Case("/invocations", "embedding", {"input": TEXT}),
    Case("/invocations", "documents", DOCUMENTS),
    Case("/v1/embeddings", "chat", {"messages": USER}),
    Case("/pooling", "chat", {"messages": USER}),
    Case("/v1/score", "labels", LABELS),
    Case("/v2/embed", "inputs", {"inputs": [{"content": [{"type": "text", "text": TEXT}]}], "embedding_types": ["float"]}),
]
HEADERS = "x-sglext-return-input-ids", "x-sglext-return-output-ids"


def listed_cases() -> Iterator[Case]:
    for path, body in BODIES.items():
        for name, change in ({"plain": {}, "stream": {"stream": True}} | VARIANTS.get(path, {})).items():
            yield Case(path, name, body | change)
    yield from OTHER_BODIES
    for path in CHAT, RESPONSES:
        yield from (Case(path, header, BODIES[path], {header: "1"}) for header in HEADERS)


def fields_at(openapi: Any, path: str) -> set[str]:
    """The members of the body, by the release's own description of its API."""

    def members(schema: Any) -> set[str]:
        if "$ref" in schema:
            return members(openapi["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
        return set(schema.get("properties", ())).union(*map(members, schema.get("anyOf", [])))

    body = openapi["paths"].get(path, {}).get("post", {}).get("requestBody", {})
    return members(body.get("content", {}).get("application/json", {}).get("schema", {})) - {"model", "cache_salt"}


def field_cases(openapi: Any, path: str, values: list[Any]) -> Iterator[Case]:
    """Each field with each value, also of a wrong type."""
    for name in sorted(fields_at(openapi, path) - BODIES[path].keys()):
        yield from (Case(path, f"{name}={value!r}", BODIES[path] | {name: value}) for value in values)
