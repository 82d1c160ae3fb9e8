"""vLLM's `MooncakeConnector` for an engine on a CPU. The connector asks for its GPU's number, and needs nothing else of it."""

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.mooncake.mooncake_connector import MooncakeConnector

__all__ = ["MooncakeConnector"]

torch.accelerator.current_device_index = lambda: 0
