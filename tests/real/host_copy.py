"""Lets vLLM 0.36's own offloading run on a CPU. It supplies the one part that needs a GPU: the copy between device and host memory.

The worker, its copy plans, the shared region, the managers, the tiers and the events all stay vLLM's, and so do the flags.
Import this module before the engine starts, in a process that its core inherits from, such as a fork server.
"""

import ctypes
import time
from typing import Any

import numpy as np
from vllm.platforms import PlatformEnum
from vllm.v1.kv_offload.cpu.engines.base import CopyBatch, CopyEngine, CopyStream
from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities
from vllm.v1.kv_offload.cpu.platforms.factory import DeviceRuntimeFactory


class Immediate(CopyStream):  # type: ignore[misc]
    """Copies at once, so there is never anything to wait for."""

    seconds = 0.0

    def submit(self, batch: Any, num_ops: int) -> None:
        start = time.perf_counter()
        for i in range(num_ops):
            ctypes.memmove(int(batch.dst_ptrs[i]), int(batch.src_ptrs[i]), int(batch.sizes[i]))
        self.seconds = time.perf_counter() - start

    def done(self) -> bool:
        return True

    def elapsed_seconds(self) -> float:
        return self.seconds

    def nothing(self, *_: object) -> None:
        pass

    wait_for_compute = make_compute_wait = wait_for = abort = synchronize = nothing


class Memmove(CopyEngine):  # type: ignore[misc]
    def __init__(self, device_to_cpu: bool) -> None:
        self.device_to_cpu = device_to_cpu

    def new_stream(self) -> Immediate:
        return Immediate()

    def new_batch(self, num_ops: int) -> Any:
        return CopyBatch(np.empty(num_ops, np.uint64), np.empty(num_ops, np.uint64), np.empty(num_ops, np.int64))


class HostRuntime(DeviceRuntime):  # type: ignore[misc]
    capabilities = RuntimeCapabilities(cpu_offload=True, shared_region=True)

    def create_copy_engine(self, *, device_to_cpu: bool, **_: object) -> Memmove:
        return Memmove(device_to_cpu)


DeviceRuntimeFactory.register(PlatformEnum.CPU, __name__, "HostRuntime")
