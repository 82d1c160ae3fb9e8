"""The launcher of paced engines, whose SGLang can also run HiCache on a CPU: for plain attention and the default layout `page_first`.

It replaces what needs a GPU: pinning, streams, and the two kernels that copy between device and host memory. The cache's tree, its
controller, the storage backends and the events stay SGLang's.

An engine with `--load-format=auto` isn't paced: it loads the weights at its `--model-path`, and computes with them.
"""

import importlib
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import launcher
from pacing import Ports, Settings

run_plain_engine = launcher.run_engine


def nothing(*_: object, **__: object) -> None:
    pass


class Event:
    """Copies end before they return, so every event has happened."""

    __init__ = record = wait = synchronize = nothing

    def query(self) -> bool:
        return True

    def elapsed_time(self, _: object) -> float:
        return 1.0


def store(pool: Any, _device_pool: object, host: Any, device: Any, _backend: object) -> None:
    for layer, (k, v) in enumerate(zip(pool.device_k_buffers, pool.device_v_buffers, strict=True)):
        pool.k_data_refs[layer][host] = k[device]
        pool.v_data_refs[layer][host] = v[device]


def load(pool: Any, _device_pool: object, host: Any, device: Any, layer: int, _backend: object, **_: object) -> None:
    pool.device_k_buffers[layer][device] = pool.k_data_refs[layer][host]
    pool.device_v_buffers[layer][device] = pool.v_data_refs[layer][host]


def copy_on_cpu() -> None:
    torch: Any = importlib.import_module("torch")
    common: Any = importlib.import_module("sglang.srt.mem_cache.pool_host.common")
    pool_type = importlib.import_module("sglang.srt.mem_cache.pool_host.mha").MHATokenToKVPoolHost
    initialize = pool_type.__init__

    def unpinned(pool: Any, *arguments: object, **options: object) -> None:
        initialize(pool, *arguments, **options)
        pool.pin_memory = False

    torch.cpu.Event = Event
    torch.cpu.Stream.synchronize = torch.cpu.Stream.wait_event = nothing
    torch.Tensor.pin_memory = lambda tensor, *_: tensor
    common._cuda_host_register = nothing
    pool_type.__init__ = unpinned
    pool_type.backup_from_device_all_layer = store
    pool_type.load_to_device_per_layer = load


def run_engine(engine: ModuleType, model: Path, settings: Settings, ports: Ports) -> None:
    if "--enable-hierarchical-cache" in settings.arguments:
        copy_on_cpu()
    if "--load-format=auto" in settings.arguments:
        vars(engine)["PacedGpu"].install = nothing
    # Python has read this variable before the fork.
    if folder := settings.environment.get("PYTHONPATH"):
        sys.path.append(folder)
    run_plain_engine(engine, model, settings, ports)


if __name__ == "__main__":
    launcher.run_engine = run_engine
    launcher.main()
