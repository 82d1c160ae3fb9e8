"""Gives commands to an engine's own configuration code, and starts no engine.

It runs in the engine's environment, with three arguments: the engine's type, a model's directory, and a JSON list of commands, each a
list of flags. Its output has what the engine made of each command, or the engine's `error`.
"""

import contextlib
import dataclasses
import importlib
import io
import json
import os
import sys
from collections.abc import Callable
from typing import Any

Reader = Callable[[list[str]], dict[str, Any]]


def vllm_connectors(config: Any) -> list[Any]:
    """The configuration of each connector, with the children of a `MultiConnector` in its place."""
    outer = config.kv_transfer_config
    if outer and outer.kv_connector == "MultiConnector":
        return [type(outer)(**child) for child in outer.kv_connector_extra_config["connectors"]]
    return [outer] if outer else []


def vllm_effects(parsed: Any, config: Any) -> dict[str, Any]:
    outer = config.kv_transfer_config
    connectors = vllm_connectors(config)
    extras = [each.kv_connector_extra_config for each in connectors]
    tiered = [extra for extra in extras if extra.get("spec_name") == "TieringOffloadingSpec"]
    return {
        "directories": [tier["root_dir"] for extra in tiered for tier in extra["secondary_tiers"] if tier["type"] == "fs"],
        "connectors": [[each.kv_connector, each.kv_role, each.kv_connector_extra_config] for each in connectors],
        "recomputes": bool(outer) and outer.kv_load_failure_policy == "recompute",
        "events": dataclasses.asdict(events) if (events := config.kv_events_config) and events.enable_kv_cache_events else None,
        "reports_hits": parsed.enable_prompt_tokens_details and config.cache_config.enable_prefix_caching,
        "traces": config.observability_config.otlp_traces_endpoint,
    }


def vllm(model: str) -> Reader:
    arguments = importlib.import_module("vllm.engine.arg_utils")
    front = importlib.import_module("vllm.entrypoints.cli.serve")
    parser = front.make_arg_parser(importlib.import_module("vllm.utils.argparse_utils").FlexibleArgumentParser())

    def read(flags: list[str]) -> dict[str, Any]:
        # Without this flag, vLLM imports each connector to see what it supports. LMCache's fits only some releases.
        without_import = ["--disable-hybrid-kv-cache-manager"] * ("LMCache" in str(flags))
        parsed = parser.parse_args([*flags, *without_import, f"--model={model}", "--enforce-eager"])
        front.validate_parsed_serve_args(parsed)
        config = arguments.AsyncEngineArgs.from_cli_args(parsed).create_engine_config()
        return vllm_effects(parsed, config)

    return read


def sglang(model: str) -> Reader:
    # Replaces the kernels that need a GPU.
    importlib.import_module("paced_sglang")
    server = importlib.import_module("sglang.srt.server_args")
    events_config = importlib.import_module("sglang.srt.disaggregation.kv_events").KVEventsConfig

    def read(flags: list[str]) -> dict[str, Any]:
        parsed = server.prepare_server_args([*flags, f"--model-path={model}", "--device=cpu"])
        parsed.resolve_once()
        config = parsed.resolved_dict()
        has_files = config["enable_hierarchical_cache"] and config["hicache_storage_backend"] in ("file", "fast_file")
        return {
            "directories": [json.loads(config["hicache_storage_backend_extra_config"])["file_storage_path"]] if has_files else [],
            "role": config["disaggregation_mode"],
            "events": config["kv_events_config"] and events_config.from_cli(config["kv_events_config"]).model_dump(),
            "reports_hits": config["enable_cache_report"],
            "traces": config["otlp_traces_endpoint"] if config["enable_trace"] else None,
        }

    return read


def result_of(read: Reader, flags: list[str]) -> dict[str, Any]:
    messages = io.StringIO()
    try:
        with contextlib.redirect_stderr(messages):
            return read(flags)
    except (Exception, SystemExit) as error:
        return {"error": f"{error!r} {messages.getvalue()[-500:]}"}


def main() -> None:
    results = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Engines log to standard output.
    read = {"vllm": vllm, "sglang": sglang}[sys.argv[1]](sys.argv[2])
    print(json.dumps([result_of(read, flags) for flags in json.loads(sys.argv[3])]), file=results, flush=True)
    # A normal exit would spend seconds on unloading modules.
    os._exit(0)


if __name__ == "__main__":
    main()
