"""SGLang's Rust front end, the wheel's extension `_server`, without a scheduler."""

import argparse
import array
import importlib
import importlib.metadata
import json
import sys
from pathlib import Path
from typing import Any

from api_servers import Arrivals
from message_layouts import field_names, package_folder
from msgspec import msgpack

SOURCES = package_folder("sglang") / "srt"
REQUEST = ["tag", *field_names(SOURCES / "managers/io_struct.py", "BaseReq", "TokenizedGenerateReqInput")]
LONGEST_PROMPT = 32_000
SWITCHES = "enable_", "allow_", "skip_", "stream_", "custom_", "incremental_", "external_", "crash_"
TOKEN = 70

sys.path.insert(0, str(SOURCES / "rust_extensions"))
rust = importlib.import_module("_server")


def build(kind: Any, **known: object) -> Any:
    """A constructor needs all its arguments, and they differ between releases."""
    names = kind.__text_signature__.strip("(*, )").split(", ")
    return kind(**{name: known.get(name, False if name.startswith(SWITCHES) else None) for name in names})


def server_arguments() -> Any:
    """What rust_server/config.py would take from the scheduler."""
    parser = argparse.ArgumentParser()
    for flag in "--model-path", "--served-model-name", "--host", "--tool-call-parser", "--reasoning-parser":
        parser.add_argument(flag)
    parser.add_argument("--port", type=int)
    flags = vars(parser.parse_known_args()[0])
    folder = flags["model_path"]
    model = json.loads(Path(folder, "config.json").read_text()) | {"context_len": LONGEST_PROMPT, "is_multimodal": False}
    return build(
        rust.ServerArgs,
        **flags,
        **dict.fromkeys(["tokenizer_path", "public_tokenizer_path"], folder),
        **dict.fromkeys(["max_total_num_tokens", "max_req_len", "max_req_input_len", "tokenizer_model_max_length"], LONGEST_PROMPT),
        **dict.fromkeys(["tokenizer_worker_num", "detokenizer_worker_num", "num_accelerators"], 1),
        **dict.fromkeys(["num_reserved_tokens", "load_snapshot_dp_size", "load_snapshot_dp_rank", "media_max_file_bytes"], 0),
        **dict.fromkeys(["limit_mm_data_per_request", "allowed_media_domains", "server_added_custom_params"], ()),
        model_config=build(rust.ModelConfig, **model, default_sampling_params=rust.DefaultSamplingParams()),
        version=importlib.metadata.version("sglang"),
        disaggregation_mode=rust.DisaggregationMode.Null,
        deployment_info=json.dumps({"dp_size": 1, "dp_rank": 0}),
        launch_server_info=json.dumps(flags | {"page_size": 1, "tp_size": 1, "disable_radix_cache": False}),
        launch_model_info=json.dumps({"is_generation": True}),
        load_format="auto",
        weight_version="default",
        hicache_storage_prefetch_policy="timeout",
        hicache_write_policy="write_through",
        grpc_response_timeout_secs=300,
        log_level="warning",
        default_chat_template_kwargs="{}",
        default_max_new_tokens=128,
        skip_server_warmup=True,
        health_generate_headers={},
        lora_ids={},
        accelerator="cpu",
    )


def serve(arrivals: Arrivals) -> None:
    server = rust.Server(server_arguments())
    while True:
        server.wait_request(200)
        for message in server.recv_requests(64):
            request = dict(zip(REQUEST, msgpack.decode(bytes(message.header)), strict=False))
            if request["tag"] == "TokenizedGenerateReqInput":
                ids = dict(message.buffers)["input_ids"].tolist()
                arrivals.add(request["sampling_params"][0], ids, request.get("cache_salt"), request.get("priority"))
                # Request ids, reasons, and the numbers of prompt tokens, new tokens, cached tokens and reasoning tokens.
                columns = [[request["rid"]], [{"type": "length", "length": 1}], [len(ids)], [1], [0], [0]]
                server.push_decode_result_batch(msgpack.encode(columns), [array.array("q", [TOKEN]).tobytes()])
            elif request["rid"] and request["tag"] != "AbortReq":
                server.push_control_result(request["rid"], msgpack.encode({"internal_state": {}}))
