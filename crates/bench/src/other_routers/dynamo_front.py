"""Runs NVIDIA Dynamo's own frontend and KV router in front of engines with vLLM's HTTP API and KV events.

Each engine gets a Dynamo worker that forwards token ids to /v1/completions. Dynamo's own relay reads the events of
each rank. As in Dynamo's worker for vLLM, the frontend chooses the rank.
`cairn bench live` writes this script and a folder `model` into a temporary directory.
Unknown options go to the frontend.
"""

import argparse
import asyncio
import ctypes
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import aiohttp

HERE = Path(__file__).parent
# The first tokens go out at once: enough for a whole character. The others go with the usage, which saves CPU.
IMMEDIATE_TOKENS = 4
PR_SET_PDEATHSIG = 1

Json = dict[str, Any]


def forwarder(http: aiohttp.ClientSession, url: str, model: str, ranks: int) -> Callable[[Json], AsyncIterator[Json]]:
    async def generate(request: Json) -> AsyncIterator[Json]:
        body = {
            "model": model,
            "prompt": request["token_ids"],
            "max_tokens": request["stop_conditions"].get("max_tokens"),
            "stream": True,
            "return_token_ids": True,
            "stream_options": {"include_usage": True},
        }
        last: Json = {"token_ids": []}
        sent = 0
        # A request without a rank fails, because the engine's own balancer would choose one.
        headers = {"x-data-parallel-rank": f"{request['routing']['dp_rank']:d}"} if ranks > 1 else {}
        async with http.post(url + "/v1/completions", json=body, headers=headers) as response:
            async for line in response.content:
                if not line.startswith(b"data: {"):
                    continue
                event = json.loads(line[6:])
                for choice in event["choices"]:
                    if sent < IMMEDIATE_TOKENS and not choice["finish_reason"]:
                        sent += len(choice["token_ids"])
                        yield {"token_ids": choice["token_ids"]}
                    else:
                        last["token_ids"] += choice["token_ids"]
                        last["finish_reason"] = choice["finish_reason"]
                if event.get("usage"):
                    last["completion_usage"] = event["usage"]
        yield last

    return generate


async def work(args: argparse.Namespace, http: aiohttp.ClientSession, url: str) -> None:
    """Serves as the Dynamo worker of one engine."""
    # Dynamo reads its environment when it is imported.
    from dynamo import llm
    from dynamo.runtime import DistributedRuntime

    async with http.get(url + "/kv_event_sources") as response:
        sources = await response.json()
    runtime = DistributedRuntime(asyncio.get_running_loop(), "file", "tcp", event_plane="zmq")
    endpoint = runtime.endpoint("dynamo.backend.generate")
    size = args.block_size
    # vLLM reports the wildcard on which it listens.
    sockets = [sources[str(rank)]["endpoint"].replace("*", "127.0.0.1") for rank in range(args.ranks)]
    _relays = [
        llm.KvEventPublisher(endpoint, kv_block_size=size, zmq_endpoint=socket, enable_local_indexer=True, dp_rank=rank)
        for rank, socket in enumerate(sockets)
    ]
    config = llm.ModelRuntimeConfig()
    config.data_parallel_start_rank, config.data_parallel_size = 0, args.ranks
    config.total_kv_blocks = args.blocks
    config.max_num_seqs, config.max_num_batched_tokens = args.max_num_seqs, args.max_batched_tokens
    config.enable_local_indexer = config.kv_event_publishing_enabled = True
    await llm.register_model(
        llm.ModelInput.Tokens,
        llm.ModelType.Chat | llm.ModelType.Completions,
        endpoint,
        str(HERE / "model"),
        args.model,
        worker_type=llm.WorkerType.Aggregated,
        kv_cache_block_size=size,
        runtime_config=config,
    )
    await endpoint.serve_endpoint(forwarder(http, url, args.model, args.ranks))


async def serve(args: argparse.Namespace, options: list[str]) -> int:
    """Runs until the frontend or a worker ends."""
    frontend = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "dynamo.frontend", "--http-host=127.0.0.1", f"--http-port={args.port}"),
        *(f"--router-min-initial-workers={len(args.worker_urls)}", *options),
        preexec_fn=lambda: ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
    )
    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=2),
        timeout=aiohttp.ClientTimeout(),
        raise_for_status=True,
        read_bufsize=1 << 22,
    ) as http:
        parts: list[Any] = [frontend.wait(), *(work(args, http, url) for url in args.worker_urls)]
        return int(await next(iter(asyncio.as_completed(parts))) or 1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--model", required=True)
    parser.add_argument("--worker-urls", nargs="+", required=True)
    parser.add_argument("--ranks", type=int, default=1)
    for name in ("--port", "--block-size", "--blocks", "--max-num-seqs", "--max-batched-tokens"):
        parser.add_argument(name, type=int, required=True)
    os.environ.setdefault("DYN_LOG", "warn")
    os.environ.update(DYN_DISCOVERY_BACKEND="file", DYN_FILE_KV=str(HERE / "discovery"))
    os.environ.update(DYN_REQUEST_PLANE="tcp", DYN_EVENT_PLANE="zmq")
    for name in ("TCP_RPC", "TCP_RESPONSE_STREAM", "EVENT_PLANE", "SYSTEM"):
        os.environ[f"DYN_{name}_HOST"] = "127.0.0.1"
    sys.exit(asyncio.run(serve(*parser.parse_known_args())))
