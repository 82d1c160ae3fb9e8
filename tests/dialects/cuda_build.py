"""Gives commands to vLLM's build for CUDA on a machine without a GPU, and starts no engine. It runs in the engine's environment.

usage: cuda_build.py MODEL COMMANDS

COMMANDS is JSON: for each command, `[variables, flags]`. The output has vLLM's `flags` and `variables`, and in `results` what vLLM made of
each command, or its `error`. The parser, the configuration, the plan of the KV cache and the checks of the connectors are vLLM's own.
"""

import copy
import functools
import gc
import importlib
import inspect
import json
import os
import sys
from types import SimpleNamespace
from typing import Any
from unittest import mock

from pacing import Layer
from read_flags import result_of, vllm_connectors, vllm_effects

GPU_BYTES = 143_771 << 20
# What NVML says about an H200. Its other calls return 0.
H200 = {
    "nvmlDeviceGetCount": 1,
    "nvmlDeviceGetCudaComputeCapability": (9, 0),
    "nvmlDeviceGetName": "NVIDIA H200",
    "nvmlDeviceGetMemoryInfo": SimpleNamespace(total=GPU_BYTES),
}
KV_BYTES = 1 << 30


def module(name: str) -> Any:
    return importlib.import_module(f"vllm.{name}")


def pretend_a_gpu() -> None:
    nvml = module("third_party.pynvml")
    for name in dir(nvml):
        if name.startswith("nvml") and callable(getattr(nvml, name)):
            setattr(nvml, name, mock.Mock(return_value=H200.get(name, 0)))
    # The stubs of CUDA's libraries lack functions that only the kernels call.
    sys.setdlopenflags(os.RTLD_LAZY)
    platform = module("platforms").current_platform
    if not platform.is_cuda():
        raise RuntimeError(f"vLLM has chosen {type(platform).__name__}")
    module("utils.vmm_driver").imex_channel_available = lambda: False
    # A subprocess would import everything again, and find no GPU.
    module("model_executor.models.registry")._run_in_subprocess = lambda function: function()


def tokens_per_chunk(config: Any) -> int:
    """Does what `OffloadingConnector` does before it takes memory and ports, for a model that has only full attention."""
    planning = module("v1.core.kv_cache_planning")
    layers = [importlib.import_module("cache_groups").layer_configs([Layer("full_attention", config.cache_config.block_size)])]
    config.cache_config.kv_cache_layout = "LBHNC"
    cache, _ = planning.plan_kv_cache(config, layers, [KV_BYTES], planning.get_global_kv_cache_groups(config, layers))

    checks = module("distributed.kv_transfer.kv_connector.v1.offloading.config")
    offloading = checks.build_offloading_config(config, cache)
    checks.validate_extra_config(offloading)
    spec = module("v1.kv_offload.factory").OffloadingSpecFactory.create_spec(offloading)
    for tier in offloading.extra_config.get("secondary_tiers", []):
        manager = module("v1.kv_offload.tiering.factory").SecondaryTierFactory.get_tier_class(tier)
        # A manager may take further settings, and ignore them.
        if unknown := set(tier) - {"type", *inspect.signature(manager).parameters}:
            raise TypeError(f"{manager.__name__} has no setting {sorted(unknown)}")
    [group] = offloading.groups
    return int(group.tokens_per_block * spec.blocks_per_chunk)


def read(parser: Any, model: str, flags: list[str]) -> dict[str, Any]:
    parsed = parser.parse_args([model, *flags])
    module("entrypoints.cli.serve").ServeSubcommand().validate(parsed)
    parsed.model = parsed.model_tag
    usage = module("usage.usage_lib").UsageContext.OPENAI_API_SERVER
    config = module("engine.arg_utils").AsyncEngineArgs.from_cli_args(parsed).create_engine_config(usage)

    result = vllm_effects(parsed, config)
    result |= {"block_tokens": config.cache_config.block_size, "gpu_share": config.cache_config.resolved_gpu_memory_utilization}
    for connector in vllm_connectors(config):
        if connector.kv_connector == "MooncakeStoreConnector":
            module("distributed.mooncake_store").MooncakeStoreConfig.load_from_config()
        if connector.kv_connector == "OffloadingConnector":
            own = copy.copy(config)
            own.kv_transfer_config = connector
            result["chunk_tokens"] = tokens_per_chunk(own)
    return result


def main(model: str, commands: str) -> None:
    output = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # vLLM logs to standard output.
    gc.disable()
    pretend_a_gpu()
    parser = module("entrypoints.cli.serve").make_arg_parser(module("utils.argparse_utils").FlexibleArgumentParser())
    readers = module("envs").environment_variables

    def read_with(variables: dict[str, str], flags: list[str]) -> dict[str, Any]:
        with mock.patch.dict(os.environ, variables):
            # vLLM checks a variable's value when it first uses it.
            for name in variables.keys() & readers.keys():
                readers[name]()
            return read(parser, model, flags)

    results = [result_of(functools.partial(read_with, variables), flags) for variables, flags in json.loads(commands)]
    names = {"flags": list(parser._option_string_actions), "variables": list(readers)}
    print(json.dumps(names | {"results": results}), file=output, flush=True)
    # A normal exit would spend seconds on unloading modules.
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
