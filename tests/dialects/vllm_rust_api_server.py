"""vLLM's Rust front end, the wheel's program `vllm-rs`, without an engine core. This process joins it like a headless engine."""

import argparse
import array
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import zmq
from api_servers import Arrivals
from fork_server import die_with_parent
from message_layouts import field_names, package_folder
from msgspec import msgpack

# The first folder is the release's.
RELEASE = Path(os.environ["PYTHONPATH"].split(os.pathsep)[0])
SOURCES = package_folder("vllm")
MESSAGES = SOURCES / "v1/engine/__init__.py"
REQUEST, OUTPUT, OUTPUTS = (field_names(MESSAGES, f"EngineCore{name}") for name in ("Request", "Output", "Outputs"))
ADD, FIRST_RANK, LENGTH, TOKEN = b"\0", b"\0\0", 1, 70
SIZES = "world_size", "data_parallel_size", "tensor_parallel_size", "pipeline_parallel_size", "decode_context_parallel_size"
READY = dict.fromkeys(SIZES, 1) | {
    "vllm_version": RELEASE.name.partition("-")[2],
    "max_model_len": 32_000,
    "num_gpu_blocks": 2_000,
    "block_size": 16,
    "dp_stats_address": None,
    "dtype": "bfloat16",
    "data_parallel_rank": 0,
    "max_num_seqs": 256,
    "max_num_batched_tokens": 8_192,
    "instance_id": "0",
    "supports_lora": False,
    "max_loras": 0,
    "cache_config_info": {"block_size": "16", "num_gpu_blocks": "2000", "enable_prefix_caching": "True"},
}


def as_array(names: list[str], **values: object) -> list[object]:
    """The fields after the last value keep their defaults."""
    return [values.get(name) for name in names[: max(map(names.index, values)) + 1]]


def token_ids(value: Any, frames: list[bytes]) -> list[int]:
    """Later releases send a NumPy array: its type, its shape, and its bytes or their frame."""
    if not isinstance(value[0], str):
        return list(value)
    kind, _, data = value
    return array.array({"2": "H", "4": "I", "8": "Q"}[kind[-1]], frames[data] if isinstance(data, int) else bytes(data.data)).tolist()


def serve(arrivals: Arrivals) -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--data-parallel-rpc-port")
    port = parser.parse_known_args()[0].data_parallel_rpc_port
    no_engine = "--data-parallel-size-local", "0", "--data-parallel-address", "127.0.0.1"
    # vLLM's launcher selects this by the model's architecture, in the releases whose Rust front end makes decisions.
    has_decisions = "decisions_read_strategy" in (SOURCES / "v1/utils.py").read_text()
    decisions = ["--decisions-read-strategy", "NextTokenStrategy"] * has_decisions
    subprocess.Popen([RELEASE / "vllm-rs", "serve", *sys.argv[1:], *no_engine, *decisions], preexec_fn=die_with_parent)

    def connect(kind: int, address: str) -> Any:
        socket: Any = zmq.Context.instance().socket(kind)
        socket.identity = FIRST_RANK
        socket.connect(address)
        return socket

    handshake, engine = connect(zmq.DEALER, f"tcp://127.0.0.1:{port}"), {"local": False, "headless": True}
    handshake.send(msgpack.encode(engine | {"status": "HELLO"}))
    addresses = msgpack.decode(handshake.recv())["addresses"]
    handshake.send(msgpack.encode(engine | {"status": "READY"}))
    inputs, outputs = connect(zmq.DEALER, addresses["inputs"][0]), connect(zmq.PUSH, addresses["outputs"][0])
    inputs.send(msgpack.encode(READY))
    while True:
        kind, *frames = inputs.recv_multipart()
        if kind == ADD:
            request = dict(zip(REQUEST, msgpack.decode(frames[0]), strict=False))
            ids = token_ids(request["prompt_token_ids"], frames)
            arrivals.add(request["sampling_params"].get("max_tokens", 16), ids, request["cache_salt"], request.get("priority"))
            output = as_array(OUTPUT, request_id=request["request_id"], new_token_ids=[TOKEN], finish_reason=LENGTH)
            outputs.send(msgpack.encode(as_array(OUTPUTS, engine_index=0, outputs=[output])))
