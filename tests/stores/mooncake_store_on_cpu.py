"""vLLM's `MooncakeStoreConnector` for an engine on a CPU. The connector waits for a GPU's event before it writes a block."""

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.mooncake_store.connector import MooncakeStoreConnector

__all__ = ["MooncakeStoreConnector"]


class Event:
    """A CPU's step has ended before the event is recorded."""

    def record(self) -> None:
        pass

    synchronize = record


torch.cuda.Event = Event
