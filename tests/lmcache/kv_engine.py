"""An engine without a model: it stores and loads made-up KV caches through LMCache's own code, and checks every loaded byte.

It runs in LMCache's environment. Each line of its input is a call, `[method, arguments...]`, and each line of its output a result.
"""

import asyncio
import importlib
import importlib.util
import json
import os
import sys
import threading
import time
import zlib
from typing import Any

import torch

MODEL, CHUNK, BLOCK, LAYERS, HEADS, HEAD_SIZE, CHUNKS_MAX = "tiny", 256, 32, 1, 4, 8, 32
IS_0_5_6 = importlib.util.find_spec("lmcache.inprocess") is None


def kv_of(prompt: int, chunks: int, salt: str) -> Any:
    """The KV cache of a prompt: a row of random 16-bit words for each chunk."""
    generator = torch.Generator().manual_seed(zlib.crc32(f"{prompt} {salt}".encode()))
    return torch.randint(1 << 14, (chunks, 2 * LAYERS * CHUNK * HEADS * HEAD_SIZE), generator=generator, dtype=torch.int16)


class WithServer:
    """Uses LMCache's server through the two adapters of `LMCacheMPConnector`."""

    def __init__(self, url: str) -> None:
        import zmq

        self.adapters = importlib.import_module("lmcache.integration.vllm.vllm_multi_process_adapter")
        common: Any = (zmq.Context.instance(), MODEL, BLOCK, self.adapters.ParallelStrategy(False, 1, 0, 1, 1, 1))
        negotiation = {} if IS_0_5_6 else {"required_chunk_alignment": BLOCK}
        self.scheduler = self.adapters.LMCacheMPSchedulerAdapter([url], *common, **negotiation)
        self.worker = self.adapters.LMCacheMPWorkerAdapter(url, *common, **negotiation)
        cache = torch.zeros(CHUNKS_MAX * CHUNK // BLOCK, 2, BLOCK, HEADS, HEAD_SIZE, dtype=torch.bfloat16)
        self.worker.register_kv_caches({"layer": cache}, layout_hints={"kv_layout": "NHD"})
        self.rows = cache.view(torch.int16).view(CHUNKS_MAX, -1)
        self.requests = 0

    def begin(self, prompt: int, chunks: int) -> tuple[str, Any]:
        self.requests += 1
        tokens = [prompt] * (chunks * CHUNK)
        packed = tokens if IS_0_5_6 else importlib.import_module("lmcache.v1.multiprocess.token_codec").pack_token_ids(tokens)
        return f"request-{self.requests}", packed

    def transfer(self, submit: Any, request: str, tokens: Any, length: int, salt: str) -> None:
        operation = self.adapters.LoadStoreOp(tokens, [list(range(length // BLOCK))], 0, length)
        submit(request, operation, self.worker.create_recorded_event(), salt)
        while self.worker.store_futures or self.worker.retrieve_futures:
            self.worker.get_finished(set())
            time.sleep(0.001)

    def store(self, prompt: int, chunks: int, salt: str = "") -> None:
        request, tokens = self.begin(prompt, chunks)
        self.rows[:chunks] = kv_of(prompt, chunks, salt)
        self.transfer(self.worker.submit_store_request, request, tokens, chunks * CHUNK, salt)
        self.scheduler.end_session(request)

    def empty_l1(self) -> None:
        self.worker.req_client.clear().result()

    def load(self, prompt: int, chunks: int, salt: str = "") -> list[bool]:
        """Looks up a prompt and loads it from the L2. Says for each loaded chunk whether it is right."""
        self.empty_l1()
        request, tokens = self.begin(prompt, chunks)
        self.scheduler.maybe_submit_lookup_request(request, tokens, salt)
        while (found := self.scheduler.check_lookup_result(request)) is None:
            time.sleep(0.002)
        self.rows.zero_()
        if found:
            self.transfer(self.worker.submit_retrieve_request, request, tokens, found, salt)
        self.scheduler.cleanup_lookup_result(request)
        self.scheduler.end_session(request)
        loaded = 0 if self.worker.get_block_ids_with_load_errors() else found // CHUNK
        return [torch.equal(*rows) for rows in zip(self.rows[:loaded], kv_of(prompt, chunks, salt), strict=False)]


def in_process(module: str) -> Any:
    return importlib.import_module(("lmcache.v1." if IS_0_5_6 else "lmcache.inprocess.v1.") + module)


class InProcess:
    """Uses `RemoteBackend`, as LMCache does in an engine's process."""

    def __init__(self, url: str) -> None:
        config = in_process("config").LMCacheEngineConfig.from_defaults(
            local_cpu=False, max_local_cpu_size=0.05, remote_url=url, remote_serde="naive", extra_config={"save_chunk_meta": False}
        )
        self.layout = in_process("metadata").LMCacheMetadata(MODEL, 1, 1, 0, 0, torch.bfloat16, (LAYERS, 2, CHUNK, HEADS, HEAD_SIZE))
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        self.memory = in_process("storage_backend.local_cpu_backend").LocalCPUBackend(config, self.layout, "cpu")
        self.backend = in_process("storage_backend.remote_backend").RemoteBackend(config, self.layout, loop, self.memory, "cpu")

    def keys(self, prompt: int, chunks: int) -> list[Any]:
        key = importlib.import_module("lmcache.utils").CacheEngineKey
        return [key(MODEL, 1, 0, prompt * CHUNKS_MAX + chunk, torch.bfloat16) for chunk in range(chunks)]

    def store(self, prompt: int, chunks: int) -> None:
        buffers = [self.memory.allocate(self.layout.get_shapes(), self.layout.get_dtypes()) for _ in range(chunks)]
        for buffer, row in zip(buffers, kv_of(prompt, chunks, ""), strict=True):
            buffer.tensor.view(torch.int16).view(-1).copy_(row)
        done = threading.Event()
        self.backend.batched_submit_put_task(self.keys(prompt, chunks), buffers, on_complete_callback=lambda _: done.set())
        for buffer in buffers:
            buffer.ref_count_down()
        done.wait()

    def load(self, prompt: int, chunks: int) -> list[bool]:
        """Looks up a prompt and loads it. Says for each loaded chunk whether it is right."""
        keys = self.keys(prompt, chunks)
        # With resp://, `batched_contains` hangs if the reply arrives before it has registered its future.
        found = asyncio.run_coroutine_threadsafe(self.backend.batched_async_contains("", keys), self.backend.loop).result()
        results = []
        for buffer, row in zip(self.backend.batched_get_blocking(keys[:found]) if found else [], kv_of(prompt, chunks, ""), strict=False):
            if buffer is not None:
                results.append(torch.equal(buffer.tensor.view(torch.int16).view(-1), row))
                buffer.ref_count_down()
        return results


def events_of(prompts: list[list[int]]) -> list[dict[str, Any]]:
    """The KV events of LMCache's cache engine, which stores the prompts in turn as its connector for vLLM does."""
    config = in_process("config").LMCacheEngineConfig.from_defaults(max_local_cpu_size=0.05, enable_kv_events=True)
    layout = in_process("metadata").LMCacheMetadata(MODEL, 1, 1, 0, 0, torch.bfloat16, (LAYERS, 2, CHUNK, HEADS, HEAD_SIZE))
    database = in_process("token_database").ChunkedTokenDatabase(config, layout)
    copies = in_process("gpu_connector.mock_gpu_connector").MockGPUConnector(layout.kv_shape)
    cache = in_process("cache_engine").LMCacheEngine(config, layout, database, copies, None, None)
    cache.post_init()
    for prompt in prompts:
        whole = prompt[: len(prompt) // CHUNK * CHUNK]
        cache.store(whole, mask=torch.arange(len(whole)) >= cache.lookup(whole))
    return [{"type": "BlockStored", **vars(event)} for event in cache.get_kv_events()]


def main() -> None:
    results = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # LMCache prints, too.
    engine: WithServer | InProcess | None = None
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        result = None
        if method == "connect":
            engine = WithServer(*arguments) if arguments[0].startswith("tcp://") else InProcess(*arguments)
        elif method == "events":
            result = events_of(*arguments)
        else:
            result = getattr(engine, method)(*arguments)
        print(json.dumps(result), file=results, flush=True)


if __name__ == "__main__":
    main()
