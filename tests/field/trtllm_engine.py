"""A mock of `trtllm-serve` 1.4, which can't run without a GPU. The comments name the files of TensorRT-LLM that it follows."""

import hashlib
import json
import threading
from collections import OrderedDict
from pathlib import Path
from typing import Any

from event_socket import EventSocket, stored
from mock_engine import MockEngine, Reply, Request, events

CHAT, COMPLETIONS, MESSAGES, RESPONSES = PATHS = "/v1/chat/completions", "/v1/completions", "/v1/messages", "/v1/responses"
# These paths run the model too. Only some builds have the last two (serve/decision/routes.py).
BATCHES, *_ = OTHER_PATHS = "/v1/messages/batches", "/v1/decisions", "/v1/systemone"
Body = dict[str, Any]

# serve/openai_protocol.py: these two requests forbid other fields. The lists have only the fields that tests or routers may send.
_SHARED = {"model", "max_tokens", "min_tokens", "n", "temperature", "stream", "stream_options", "priority", "lora_request"}
FIELDS = {
    CHAT: _SHARED | {"messages", "tools", "max_completion_tokens", "prompt_token_ids", "cache_salt"},
    COMPLETIONS: _SHARED | {"prompt"},
}


def write_model(folder: Path) -> str:
    """The files of the mock's model. The id of an ASCII character is its code."""
    vocabulary = {chr(code): code for code in range(128)}
    template = "{% for turn in messages %}<{{ turn.role }}>{{ turn.content }}{% endfor %}<assistant>"
    model = folder / "model"
    model.mkdir(exist_ok=True)
    tokenizer = {"version": "1.0", "added_tokens": [], "model": {"type": "BPE", "vocab": vocabulary, "merges": []}}
    (model / "tokenizer.json").write_text(json.dumps(tokenizer | {"decoder": {"type": "Fuse"}}))
    (model / "tokenizer_config.json").write_text(json.dumps({"chat_template": template}))
    return str(model)


def prompt_ids(body: Body) -> list[int]:
    prompt = body.get("prompt_token_ids") or body.get("prompt")
    if prompt is None:
        turns = body.get("messages") or [{"role": "user", "content": body["input"]}]
        prompt = "".join(f"<{turn['role']}>{turn['content']}" for turn in turns) + "<assistant>"
    return list(prompt.encode() if isinstance(prompt, str) else prompt)


def root_key(adapter: int | None, salt: str | None) -> bytes:
    """kv_cache_manager_v2/blockRadixTree.cpp and runtime/kv_cache_hash.py."""
    ids = [adapter.to_bytes(8, "little") if adapter is not None else b"", hashlib.sha256(salt.encode()).digest()[:8] if salt else b""]
    return hashlib.sha256(bytes([bool(ids[0]) | bool(ids[1]) << 1]) + b"".join(ids)).digest()


class TrtLlmEngine(MockEngine):
    """`harmony`: serves gpt-oss. `token_bytes`: earlier releases hash 8 bytes of each token."""

    def __init__(self, *, block: int = 32, blocks: int = 4_096, harmony: bool = False, metrics: bool = True, token_bytes: int = 4) -> None:
        self.block, self.blocks, self.harmony, self.token_bytes = block, blocks, harmony, token_bytes
        self.socket = EventSocket()
        # `enable_iter_perf_stats`, and the gauges that it adds once a request has ended.
        self.has_step_stats = True
        # The ranks of attention DP. With 0, the gauges name no rank, as in earlier releases.
        self.ranks = 1
        self.load = {"num_requests_running": 0.0, "num_requests_waiting": 0.0, "kv_cache_utilization": 0.0}
        # `enable_partial_reuse`: the tokens after the last whole block of a hit that count as cached too.
        self.partial_hit = 0
        self.served: list[Body] = []
        self.refused: list[str] = []
        self._totals = {"prompt_tokens_total": 0, "prompt_cached_tokens_total": 0, "time_to_first_token_seconds_count": 0}
        self._cache: OrderedDict[int, None] = OrderedDict()
        self._lock = threading.Lock()
        super().__init__()
        # serve/openai_server.py, register_routes
        info = {"tokens_per_block": block, "max_batch_size": 64, "kv_cache_hash_algo": "v1_block_key"}
        handler = "chat_harmony" if harmony else "openai_chat"
        self.routes = {
            "/health": lambda _: Reply(),
            "/version": lambda _: Reply(200, {"version": "1.4.0rc1"}),
            "/v1/models": lambda _: Reply(200, {"object": "list", "data": [{"id": "m", "object": "model", "owned_by": "tensorrt_llm"}]}),
            "/server_info": lambda _: Reply(200, info),
            "/metrics": lambda _: Reply(200, []),
            "/openapi.json": lambda _: Reply(200, {"paths": {CHAT: {"post": {"operationId": f"{handler}_v1_chat_completions_post"}}}}),
            "/_internal/tokenize": self._tokenize,
            **dict.fromkeys(OTHER_PATHS, lambda _: Reply(200, {})),
            **({"/prometheus/metrics": self._metrics} if metrics else {}),
        }

    def section(self) -> Body:
        """The agent's settings: the server doesn't report its sockets."""
        return {"events": {"endpoint": self.socket.endpoint}}

    def intercept(self, request: Request) -> Reply | None:
        if request.path not in PATHS:
            return None
        if not request.body:
            return Reply(405, {"detail": "Method Not Allowed"})
        body = request.json()
        if faults := self._invalid(request.path, body):
            self.refused += faults
            return Reply(400, {"error": f"invalid fields: {faults}"})
        obeys_salt = request.path == CHAT and not self.harmony
        ids = prompt_ids(body)
        root = root_key(body.get("lora_request", {}).get("lora_int_id"), body.get("cache_salt") if obeys_salt else None)
        with self._lock:
            cached = self._compute(root, ids)
            self.served.append(body)
            for name, more in zip(self._totals, (len(ids), cached, 1), strict=True):
                self._totals[name] += more
        return self._answer(request.path, body, len(ids), cached)

    @staticmethod
    def _tokenize(request: Request) -> Reply:
        """serve/openai_protocol/tokenize.py: a chat is invalid."""
        if set(request.json()) - {"model"} != {"prompt"}:
            return Reply(400, {"error": "invalid fields"})
        ids = prompt_ids(request.json())
        return Reply(200, {"count": len(ids), "tokens": ids})

    @staticmethod
    def _invalid(path: str, body: Body) -> list[str]:
        if path not in FIELDS:
            return []
        is_valid = {"priority": 0 <= body.get("priority", 0.5) <= 1, "stream_options": bool(body.get("stream"))}
        return [field for field in body if field not in FIELDS[path] or not is_valid.get(field, True)]

    def _compute(self, key: bytes, ids: list[int]) -> int:
        """Returns the cached tokens. kv_cache_manager_v2/streamingEventSink.cpp: events have whole blocks, and name no salt."""
        hashes = []
        for end in range(self.block, len(ids) + 1, self.block):
            tokens = b"".join(each.to_bytes(self.token_bytes, "little") for each in ids[end - self.block : end])
            key = hashlib.sha256(key + tokens).digest()
            hashes.append(int.from_bytes(key[:8], "big", signed=True))
        hits = sum(each in self._cache for each in hashes)
        for each in reversed(hashes):
            self._cache[each] = self._cache.pop(each, None)
        evicted = [self._cache.popitem(last=False)[0] for _ in range(len(self._cache) - self.blocks)]
        if evicted:
            self.socket.publish({"type": "BlockRemoved", "block_hashes": evicted, "medium": "GPU"})
        if hashes[hits:]:
            new = ids[hits * self.block : len(hashes) * self.block]
            self.socket.publish(stored(hashes[hits:], hashes[hits - 1] if hits else None, new, self.block) | {"lora_name": None})
        return min(hits * self.block + self.partial_hit, len(ids) - 1)

    def _metrics(self, _: Request) -> Reply:
        """metrics/collector.py: a series exists only after its first value. Each rank has gauges of its KV cache."""
        series: dict[str, float] = {name: total for name, total in self._totals.items() if total}
        if self.served and self.has_step_stats:
            series |= self.load | {"kv_cache_max_blocks": self.blocks, "kv_cache_tokens_per_block": self.block}
        ranks = [f',dp_rank="{rank}"' for rank in range(self.ranks)] or [""]
        labels = 'engine_type="trtllm",model_name="m"'
        lines = [f'trtllm_kv_cache_config_info{{{labels},enable_block_reuse="True",page_size="{self.block}",pid="7"}} 1.0']
        for name, value in series.items():
            lines += [f"trtllm_{name}{{{labels}{rank}}} {value}" for rank in (ranks if name.startswith("kv_cache") else [""])]
        return Reply(200, "\n".join(lines) + "\n", {"content-type": "text/plain"})

    @staticmethod
    def _answer(path: str, body: Body, prompt: int, cached: int) -> Reply:
        """One token. Only chats and completions are streamed."""
        if path == MESSAGES:
            # serve/api/anthropic/adapter.py
            counts = {"input_tokens": prompt - cached, "output_tokens": 1} | ({"cache_read_input_tokens": cached} if cached else {})
            return Reply(200, {"type": "message", "content": [{"type": "text", "text": "a"}], "stop_reason": "max_tokens", "usage": counts})
        if path == RESPONSES:
            usage = {"input_tokens": prompt, "input_tokens_details": {"cached_tokens": cached}, "output_tokens": 1}
            output = [{"type": "message", "content": [{"type": "output_text", "text": "a"}]}]
            return Reply(200, {"id": body.get("request_id", "resp_1"), "status": "completed", "output": output, "usage": usage})
        usage = {"prompt_tokens": prompt, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": cached}}
        text: Body = {"text": "a"} if path == COMPLETIONS else {"delta" if body.get("stream") else "message": {"content": "a"}}
        choices = [{"index": 0, "finish_reason": "length", **text}]
        if not body.get("stream"):
            return Reply(200, {"choices": choices, "usage": usage})
        return events({"choices": choices}, *([{"choices": [], "usage": usage}] if "stream_options" in body else []))
