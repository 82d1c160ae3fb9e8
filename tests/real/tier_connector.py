"""A KV connector for vLLM on CPU that stands in for LMCache's in-process one, which LMCache 0.5.6 lacks for CPU ("No supported cpu connector found").

It stores and loads whole chunks of prompts in a Redis-compatible store, under the keys that LMCache's connector for `redis://` uses with its
default settings (`chunk_size` 256, hash `builtin`). So the index, the agent and the routers see what they see with LMCache.

Use: PYTHONPATH=tests/real PYTHONHASHSEED=0 ... --kv-transfer-config '{"kv_connector": "TierConnector", "kv_role": "kv_both",
"kv_connector_module_path": "tier_connector", "kv_connector_extra_config": {"host": "127.0.0.1", "port": 6379}}'
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from resp import Store
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, KVConnectorRole

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.forward_context import ForwardContext
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request

CHUNK = 256  # tokens


@dataclass
class Chunk:
    """A chunk to load or store: its key, and the blocks of the main cache that have its tokens."""

    key: bytes
    blocks: list[int]


@dataclass
class Work(KVConnectorMetadata):
    """What the worker does in one step."""

    load: list[Chunk] = field(default_factory=list)
    store: list[Chunk] = field(default_factory=list)


@dataclass
class Prompt:
    """A running request."""

    keys: list[bytes]
    stored: int  # number of leading chunks that the store has
    loaded: tuple[int, int] = (0, 0)  # tokens that are loaded from the store: from, to
    blocks: list[int] = field(default_factory=list)


class TierConnector(KVConnectorBase_V1):
    """See the module's description."""

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config=vllm_config, role=role, kv_cache_config=kv_cache_config)
        extra = self._kv_transfer_config.get_from_extra_config
        self.store = Store(extra("host", "127.0.0.1"), int(extra("port", 6379)))
        self.block = vllm_config.cache_config.block_size
        if CHUNK % self.block:
            raise ValueError(f"the block size {self.block} doesn't divide {CHUNK}")
        data_type = str(vllm_config.model_config.dtype).removeprefix("torch.")
        self.name = (vllm_config.model_config.model, data_type)
        self.prompts: dict[str, Prompt] = {}
        self.layers: dict[str, torch.Tensor] = {}

    # ---------------------------------------------------------------- scheduler

    def keys(self, tokens: list[int]) -> list[bytes]:
        """The keys of a prompt's complete chunks, with Python's own `hash`, as LMCache computes them."""
        model, data_type = self.name
        prefix, keys = hash(os.environ["PYTHONHASHSEED"]), []
        for start in range(0, len(tokens) - CHUNK + 1, CHUNK):
            prefix = hash((prefix, tuple(tokens[start : start + CHUNK]), ()))
            keys.append(f"{model}@1@0@{prefix:x}@{data_type}".encode())
        return keys

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int | None, bool]:
        tokens = list(request.prompt_token_ids or [])
        keys = self.keys(tokens)
        stored = next((at for at, key in enumerate(keys) if not self.store.call(b"EXISTS", key + b"metadata")), len(keys))
        self.prompts[request.request_id] = Prompt(keys, stored)
        # The engine computes at least the last token.
        usable = min(stored, (len(tokens) - 1) // CHUNK) * CHUNK
        return max(0, usable - num_computed_tokens), False

    def update_state_after_alloc(self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int) -> None:
        prompt = self.prompts.get(request.request_id)
        if prompt and num_external_tokens:
            end = min(prompt.stored, (len(request.prompt_token_ids or []) - 1) // CHUNK) * CHUNK
            prompt.loaded = (end - num_external_tokens, end)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> KVConnectorMetadata:
        work = Work()
        for new in scheduler_output.scheduled_new_reqs:
            prompt = self.prompts.get(new.req_id)
            if prompt:
                prompt.blocks = list(new.block_ids[0])
                self.add(work, prompt, new.num_computed_tokens + scheduler_output.num_scheduled_tokens[new.req_id])
        cached = scheduler_output.scheduled_cached_reqs
        for at, name in enumerate(cached.req_ids):
            prompt = self.prompts.get(name)
            if prompt is None:
                continue
            # vLLM 0.36 lists resumed requests among the new ones.
            if name in getattr(cached, "resumed_req_ids", ()):
                prompt.blocks = []
            prompt.blocks += (cached.new_block_ids[at] or [[]])[0]
            self.add(work, prompt, cached.num_computed_tokens[at] + scheduler_output.num_scheduled_tokens[name])
        return work

    def add(self, work: Work, prompt: Prompt, computed: int) -> None:
        """Adds what a prompt needs in this step, at the end of which it has `computed` tokens."""
        per_chunk = CHUNK // self.block
        start, end = prompt.loaded
        for at in range(start // CHUNK, end // CHUNK):
            # The main cache may already have the first blocks.
            blocks = prompt.blocks[at * per_chunk : (at + 1) * per_chunk]
            kept = max(0, start // self.block - at * per_chunk)
            work.load.append(Chunk(prompt.keys[at], [-1] * kept + blocks[kept:]))
        prompt.loaded = (0, 0)
        complete = min(computed // CHUNK, len(prompt.keys))
        for at in range(prompt.stored, complete):
            work.store.append(Chunk(prompt.keys[at], prompt.blocks[at * per_chunk : (at + 1) * per_chunk]))
        prompt.stored = max(prompt.stored, complete)

    def request_finished(self, request: Request, block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        self.prompts.pop(request.request_id, None)
        return False, None

    # ---------------------------------------------------------------- worker

    def start_load_kv(self, forward_context: ForwardContext, **kwargs: Any) -> None:
        work = self._get_connector_metadata()
        if not isinstance(work, Work) or not work.load:
            return
        layers = {name: getattr(layer, "kv_cache", None) for name, layer in forward_context.no_compile_layers.items()}
        names = sorted(name for name, cache in layers.items() if cache is not None)
        for chunk in work.load:
            value = self.store.call(b"GET", chunk.key + b"kv_bytes")
            if not isinstance(value, bytes):
                raise RuntimeError("the store has evicted a chunk between EXISTS and GET")
            size = len(value) // len(names)
            for at, name in enumerate(names):
                cache = layers[name]
                part = torch.frombuffer(bytearray(value[at * size : (at + 1) * size]), dtype=cache.dtype)
                part = part.reshape(len(chunk.blocks), *cache.shape[1:])
                for block, content in zip(chunk.blocks, part, strict=True):
                    if block >= 0:
                        cache[block] = content

    def wait_for_layer_load(self, layer_name: str) -> None:
        return

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any) -> None:
        self.layers[layer_name] = kv_layer

    def wait_for_save(self) -> None:
        work = self._get_connector_metadata()
        if not isinstance(work, Work):
            return
        for chunk in work.store:
            parts = [self.layers[name][chunk.blocks].contiguous().view(torch.uint8) for name in sorted(self.layers)]
            self.store.call(b"SET", chunk.key + b"kv_bytes", b"".join(part.numpy().tobytes() for part in parts))
            self.store.call(b"SET", chunk.key + b"metadata", b"shape")
