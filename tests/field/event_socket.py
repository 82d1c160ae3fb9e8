"""The event socket of a mock engine: a ZeroMQ publisher of msgpack messages."""

from collections.abc import Mapping, Sequence

import msgspec
import zmq


class EventSocket:
    """Publishes to everybody who has subscribed."""

    def __init__(self) -> None:
        # Unlike PUB, XPUB shows subscriptions.
        self._socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.XPUB)
        self._socket.setsockopt(zmq.LINGER, 0)
        self.endpoint = f"tcp://127.0.0.1:{self._socket.bind_to_random_port('tcp://127.0.0.1')}"
        self._seq = 0

    def has_subscriber(self) -> bool:
        return bool(self._socket.poll(0))

    def publish(self, *events: Mapping[str, object]) -> None:
        """Sends one message: topic, sequence number, and a batch of events of rank 0."""
        self._socket.send_multipart([b"", self._seq.to_bytes(8), msgspec.msgpack.encode([1.7e9 + self._seq, events, 0])])
        self._seq += 1


def stored(hashes: Sequence[int], parent: int | None, tokens: Sequence[object], block_size: int) -> dict[str, object]:
    """The event of stored blocks, as vLLM and SGLang send it."""
    return {
        "type": "BlockStored",
        "block_hashes": list(hashes),
        "parent_block_hash": parent,
        "token_ids": list(tokens),
        "block_size": block_size,
        "medium": "GPU",
    }
