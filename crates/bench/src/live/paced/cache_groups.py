"""Gives a paced vLLM the layers of a hybrid model, and a CPU tier and NIXL that copy nothing. vLLM itself manages the blocks."""

import math
from collections.abc import Sequence
from typing import Any

import torch
from pacing import Layer
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.metadata import NixlConnectorMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingConnectorMetadata, OffloadingWorkerMetadata
from vllm.v1 import kv_cache_interface as kv
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.outputs import KVConnectorOutput

DTYPE = torch.bfloat16


def layer_specs(layers: Sequence[Layer]) -> dict[str, Any]:
    """The reply of a worker of vLLM 0.32."""
    specs = {
        "full_attention": kv.FullAttentionSpec,
        "mla_attention": kv.MLAAttentionSpec,
        "sliding_window": kv.SlidingWindowSpec,
        "sliding_window_mla": kv.SlidingWindowMLASpec,
        "chunked_local_attention": kv.ChunkedLocalAttentionSpec,
    }

    def spec(layer: Layer) -> Any:
        if layer.kind == "mamba":
            return kv.MambaSpec(**shape(layer, layers), mamba_cache_mode="align")
        return specs[layer.kind](**shape(layer, layers), **reach(layer))

    return {f"layers.{at}": spec(layer) for at, layer in enumerate(layers)}


def layer_configs(layers: Sequence[Layer]) -> dict[str, Any]:
    """The reply of a worker of vLLM 0.36."""
    kinds = {
        "full_attention": (managers.FullAttentionManager, kv.AttentionSpec),
        "mla_attention": (managers.FullAttentionManager, kv.MLAAttentionSpec),
        "sliding_window": (managers.SlidingWindowManager, kv.AttentionSpec),
        "sliding_window_mla": (managers.SlidingWindowManager, kv.MLAAttentionSpec),
        "drafter_window": (managers.DFlashSlidingWindowManager, kv.AttentionSpec),
        "chunked_local_attention": (managers.ChunkedLocalAttentionManager, kv.AttentionSpec),
        "mamba": (managers.MambaManager, kv.MambaSpec),
    }

    def config(layer: Layer) -> Any:
        manager, spec = kinds[layer.kind]
        parameters = {"enable_prefix_caching": True} if layer.kind == "mamba" else reach(layer)
        return kv.KVCacheLayerConfig(kv.ManagerConfig(manager, manager.Params(**parameters)), spec(**shape(layer, layers)))

    return {f"layers.{at}": config(layer) for at, layer in enumerate(layers)}


def shape(layer: Layer, layers: Sequence[Layer]) -> dict[str, Any]:
    """The blocks of all layers get as many bytes. Otherwise vLLM would change their sizes."""
    numbers = 16 * math.lcm(*(each.block_size for each in layers))
    if layer.kind == "mamba":
        return {"block_size": layer.block_size, "shapes": ((numbers,),), "dtypes": (DTYPE,)}
    # MLA stores one vector for each token, and other layers store two.
    vectors = 1 if "mla" in layer.kind else 2
    return {"block_size": layer.block_size, "num_kv_heads": 1, "head_size": numbers // layer.block_size // vectors, "dtype": DTYPE}


def reach(layer: Layer) -> dict[str, int]:
    name = "attention_chunk_size" if layer.kind == "chunked_local_attention" else "sliding_window"
    return {name: layer.window} if layer.window else {}


def finished_transfers(plan: Any) -> Any:
    """Ends all stores and loads that a step has for `OffloadingConnector` or `NixlConnector`. None without these."""
    jobs = plan.kv_connector_metadata
    if isinstance(jobs, NixlConnectorMetadata):
        # The other entries only tell the prefill engine that nothing will be fetched.
        awaited = {request for request, job in jobs.reqs_to_recv.items() if job.awaiting_kvs}
        return KVConnectorOutput(finished_sending=set(jobs.reqs_to_send), finished_recving=awaited)
    if not isinstance(jobs, OffloadingConnectorMetadata):
        return None
    return KVConnectorOutput(
        finished_recving={job.req_id for job in jobs.load_jobs.values()},
        kv_connector_worker_meta=OffloadingWorkerMetadata(completed_jobs=dict.fromkeys([*jobs.load_jobs, *jobs.store_jobs], 1)),
    )
