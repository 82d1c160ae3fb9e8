"""Lets `OffloadingConnector` of vLLM 0.32 run on a CPU. Only the copies need a GPU; the scheduler, the cache and its events stay vLLM's.

Use: `"spec_name": "HostOffloadingSpec", "spec_module_path": "host_offloading"` in the connector's `kv_connector_extra_config`.
"""

from typing import Any

import torch
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec


class HostWorker(OffloadingWorker):  # type: ignore[misc]
    """Copies at once, with one block in each chunk."""

    def __init__(self, caches: Any, chunks: int) -> None:
        self.device = [cache.tensor for cache in caches.tensors]
        self.host = [torch.empty((chunks, *tensor.shape[1:]), dtype=tensor.dtype) for tensor in self.device]
        self.done: list[Any] = []

    def copy(self, job: int, sources: list[Any], source: Any, targets: list[Any], target: Any) -> bool:
        for origin, destination in zip(sources, targets, strict=True):
            destination[torch.as_tensor(target.block_ids, dtype=torch.long)] = origin[torch.as_tensor(source.block_ids, dtype=torch.long)]
        self.done.append(TransferResult(job_id=job, success=True))
        return True

    def submit_store(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        return self.copy(job_id, self.device, src_spec, self.host, dst_spec)

    def submit_load(self, job_id: int, src_spec: Any, dst_spec: Any) -> bool:
        return self.copy(job_id, self.host, src_spec, self.device, dst_spec)

    def get_finished(self) -> list[Any]:
        done, self.done = self.done, []
        return done

    def wait(self, job_ids: object) -> None:
        """Nothing is ever in flight."""


class HostOffloadingSpec(CPUOffloadingSpec):  # type: ignore[misc]
    def get_worker(self, kv_caches: Any) -> HostWorker:
        assert self.blocks_per_chunk == 1
        return HostWorker(kv_caches, self.num_chunks)
