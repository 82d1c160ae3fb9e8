"""Engines of each family. A simulated engine schedules and caches, and a front adds media, uploads and the pages of its family."""

import json
import re
import select
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPResponse

import client
from contents import as_text
from mock_engine import CUT, MockEngine, Reply, Request, Route
from testbed import Testbed

CHAT, TRANSCRIPTIONS = "/v1/chat/completions", "/v1/audio/transcriptions"
VLLM, SGLANG, TRTLLM, GENERIC = "vLLM", "SGLang", "TensorRT-LLM", "OpenAI-compatible"
BLOCK = 32
STEP_S = 0.05
POLL_S = 0.2
# These describe one connection, or a body that the front changes.
OWN_HEADERS = "host", "connection", "content-length", "transfer-encoding", "accept-encoding"


@dataclass(frozen=True)
class Family:
    name: str
    # Data-parallel ranks behind one address.
    ranks: int = 1

    def is_simulated(self) -> bool:
        """Whether `cairn engine` has this family's pages and events."""
        return self.name in (VLLM, SGLANG)

    def transcribes(self) -> bool:
        return self.name != TRTLLM


FAMILIES = Family(VLLM), Family(SGLANG), Family(GENERIC), Family(TRTLLM, 8), Family(VLLM, 2), Family(SGLANG, 2), Family(TRTLLM)


@dataclass(frozen=True)
class Size:
    """One engine, with all its ranks."""

    slots: int
    cache_tokens: int
    context_tokens: int
    prefill_token_s: float


class Front(MockEngine):
    """Passes on whatever its routes don't answer. If the family isn't simulated, it passes on only generations."""

    def __init__(self, behind: str, family: Family, size: Size) -> None:
        super().__init__(owner="tensorrt_llm" if family.name == TRTLLM else "llamacpp")
        self._behind = behind
        self._family = family
        self._size = size

        routes: dict[str, Route] = {}
        if family.transcribes():
            routes[TRANSCRIPTIONS] = lambda _: Reply(200, {"text": "hello"})
        if not family.is_simulated():
            routes["/health"] = lambda _: Reply()
            routes["/v1/models"] = lambda _: Reply(200, {"data": [{"id": "m", "object": "model", "owned_by": self.owner}]})
            routes[CHAT] = routes["/v1/completions"] = self._pass_on
        if family.name == TRTLLM:
            # With attention DP, `max_batch_size` holds for each rank.
            routes["/server_info"] = lambda _: Reply(200, {"tokens_per_block": BLOCK, "max_batch_size": size.slots // family.ranks})
            routes["/version"] = lambda _: Reply(200, {"version": "1.4.0"})
            routes["/metrics"] = lambda _: Reply(200, [])
            routes["/prometheus/metrics"] = self._trtllm_metrics
        self.routes = routes

    def intercept(self, request: Request) -> Reply:
        if route := self.routes.get(request.path):
            return route(request)
        return self._pass_on(request) if self._family.is_simulated() else Reply(404, {"detail": "Not Found"})

    def _pass_on(self, request: Request) -> Reply:
        headers = {name: value for name, value in request.headers.items() if name.lower() not in OWN_HEADERS}
        connection = client.connect(self._behind)
        connection.request("POST" if request.body else "GET", request.path, without_media(request) or None, headers)

        answered = select.poll()
        answered.register(connection.sock, select.POLLIN)
        while not answered.poll(1e3 * POLL_S):
            if request.has_client_left(0):
                connection.close()
                return CUT

        response = connection.getresponse()
        kind = response.headers.get("content-type", "text/plain")
        parts = events_of(response, connection)
        return Reply(response.status, parts if "event-stream" in kind else "".join(parts), {"content-type": kind})

    def _trtllm_metrics(self, _: Request) -> Reply:
        """With attention DP, each rank has gauges of its KV cache, and the gauges of requests are those of rank 0."""
        page = client.get(f"{self._behind}/metrics").body.decode()

        def simulated(name: str) -> float:
            return sum(map(float, re.findall(rf"^vllm:{name}\{{.*\}} (\S+)$", page, re.MULTILINE)))

        ranks = self._family.ranks
        of_server = {
            "num_requests_running": -(-simulated("num_requests_running") // ranks),
            "num_requests_waiting": simulated("num_requests_waiting"),
            "time_to_first_token_seconds_count": simulated("time_to_first_token_seconds_count"),
        }
        of_rank = {
            "kv_cache_max_blocks": self._size.cache_tokens // BLOCK // ranks,
            "kv_cache_tokens_per_block": BLOCK,
            "kv_cache_utilization": simulated("kv_cache_usage_perc"),
        }

        labels = 'engine_type="trtllm",model_name="m"'
        rank_labels = [f'dp_rank="{rank}",{labels}' for rank in range(ranks)] if ranks > 1 else [labels]
        lines = [f"trtllm_{name}{{{labels}}} {value}\n" for name, value in of_server.items()]
        lines += [f"trtllm_{name}{{{each}}} {value}\n" for name, value in of_rank.items() for each in rank_labels]
        return Reply(200, "".join(lines), {"content-type": "text/plain"})


def without_media(request: Request) -> bytes:
    if b'_url"' not in request.body:
        return request.body
    body = request.json()
    for message in body["messages"]:
        if isinstance(message["content"], list):
            message["content"] = "".join(map(as_text, message["content"]))
    return json.dumps(body).encode()


def events_of(response: HTTPResponse, connection: HTTPConnection) -> Iterator[str]:
    """The body in pieces that end with an event. Closing the connection aborts the request."""
    with closing(connection):
        pending = b""
        while data := response.read1():
            events, end, pending = (pending + data).rpartition(b"\n\n")
            if end:
                yield (events + end).decode()
        if pending:
            yield pending.decode()


def start_engine(bed: Testbed, family: Family, size: Size) -> Front:
    # No request can select a rank of TensorRT-LLM, so one scheduler stands for all.
    ranks = family.ranks if family.is_simulated() else 1
    costs = {"step_base_s": STEP_S, "prefill_token_s": size.prefill_token_s, "prefill_pair_s": 2e-10, "decode_sequence_s": 6e-6}
    engine = bed.engine(
        ranks=ranks,
        max_model_len=size.context_tokens,
        timing={"custom": costs | {"decode_context_s": 5e-9}},
        cache={"block_size": BLOCK, "gpu_blocks": size.cache_tokens // BLOCK // ranks + 1},
        scheduler={"max_num_seqs": size.slots // ranks},
        responses={"stream_interval": 20},
        events={"enabled": family.is_simulated(), **({"event_format": "sglang-1.0.1"} if family.name == SGLANG else {})},
    )
    return Front(engine.url, family, size)
