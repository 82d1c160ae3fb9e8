"""The spans of a disaggregated request claim only what the router saw. JAEGER_BIN is the program of Jaeger."""

import json
import os
import subprocess
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from client import get
from event_socket import EventSocket, stored
from mock_engine import MockEngine, Reply, Request, sglang, vllm_metrics
from predictions import BLOCK, tokens
from testbed import Testbed
from testkit import HANG_SECONDS, ROOT, Port, wait_until

pytestmark = pytest.mark.skipif(not os.environ.get("JAEGER_BIN"), reason="set JAEGER_BIN")
PROMPT = tokens(1, 4_000)
# As with an image, the engine counts more tokens than the router.
ENGINE_TOKENS = 5_000
# The prefill engine has this many tokens of the prompt on its GPU, and as many more in its CPU tier.
CACHED = 1_600


@pytest.fixture(scope="module")
def jaeger() -> Iterator[dict[str, Port]]:
    ports = {name: Port() for name in ("HTTP", "GRPC", "OTLP")}
    env = os.environ | {f"JAEGER_{name}_PORT": str(port.number) for name, port in ports.items()}
    with subprocess.Popen([env["JAEGER_BIN"], "--config", ROOT / "tests/real/jaeger.yaml"], env=env) as process:
        try:
            wait_until("Jaeger listens", lambda: get(f"http://{ports['HTTP']}/").status, ignore=(OSError,))
            yield ports
        finally:
            process.kill()


class Pair:
    """A prefill and a decode engine. The decode engine ends its response when `may_end` is set."""

    def __init__(self, kind: str) -> None:
        self.kind, self.cached, self.may_end = kind, 0, threading.Event()
        if kind == "sglang":
            self.engines = [sglang(disaggregation_mode=mode, disaggregation_bootstrap_port=8998) for mode in ("prefill", "decode")]
        else:
            loads = vllm_metrics(), vllm_metrics(running=60, waiting=20)
            self.engines = [MockEngine("m", routes={"/metrics": load}) for load in loads]
        for engine, route in zip(self.engines, (self.prefill, self.decode), strict=True):
            engine.routes["/v1/completions"] = route

    def usage(self, cached: int) -> dict[str, object]:
        return {"prompt_tokens": ENGINE_TOKENS, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": cached}}

    def prefill(self, _: Request) -> Reply:
        params = {"do_remote_prefill": True, "remote_engine_id": "p", "remote_block_ids": [[1, 2]]}
        return Reply(200, {"choices": [{"text": "x"}], "usage": self.usage(self.cached), "kv_transfer_params": params})

    def decode(self, request: Request) -> Reply:
        # SGLang reports the prefill's hit, and older versions of vLLM all transferred tokens.
        usage = self.usage(self.cached if self.kind == "sglang" else ENGINE_TOKENS - 1)

        def stream() -> Iterator[str]:
            yield f"data: {json.dumps({'choices': [{'index': 0, 'text': 'x'}]})}\n\n"
            self.may_end.wait(HANG_SECONDS)
            yield f"data: {json.dumps({'choices': [], 'usage': usage})}\n\ndata: [DONE]\n\n"

        if request.json()["stream"]:
            # SGLang's first token comes after the prefill.
            wait_until("the prefill", lambda: len(self.engines[0].completions()) >= len(self.engines[1].completions()))
            return Reply(200, stream(), {"content-type": "text/event-stream"})
        self.may_end.wait(HANG_SECONDS)
        return Reply(200, {"choices": [{"text": "x"}], "usage": usage})


def spans_with(name: str, jaeger: dict[str, Port], trace: str) -> dict[str, Any]:
    """The spans of a trace by name, once that one has ended."""

    def arrived() -> dict[str, Any] | None:
        traces = get(f"http://{jaeger['HTTP']}/api/traces/{trace}").json()["data"] or []
        spans = {span["operationName"]: span for each in traces for span in each["spans"]}
        return spans if name in spans else None

    return wait_until(f"the span {name}", arrived)


def tags(span: Any) -> dict[str, Any]:
    return {tag["key"]: tag["value"] for tag in span["tags"]}


@pytest.mark.parametrize("kind", ["vllm", "sglang"])
def test_spans_have_the_times_and_counts_of_their_engines(today: Testbed, jaeger: dict[str, Port], kind: str) -> None:
    pair, socket = Pair(kind), EventSocket()
    sections = [{"role": "prefill", "events": {"endpoint": socket.endpoint}}, {"role": "decode", "events": "off"}]
    router = today.cluster(pair.engines, sections, telemetry={"otlp_endpoint": f"http://{jaeger['OTLP']}"})
    wait_until("the agent subscribes", socket.has_subscriber)
    names = range(1, 2 * CACHED // BLOCK + 1)
    blocks = stored(names, None, PROMPT[: 2 * CACHED], BLOCK)
    socket.publish(blocks, blocks | {"medium": "CPU"}, {"type": "BlockRemoved", "block_hashes": list(names[CACHED // BLOCK :])})
    body = {"model": "m", "prompt": PROMPT, "max_tokens": 5}
    wait_until("the router knows the tier", lambda: any(each["cpu_tokens"] == CACHED for each in router.explain(body)["candidates"]))
    wait_until("requests are split", lambda: router.explain(body)["decode"])
    for stream, pair.cached, tier in [(False, 2 * CACHED, "cpu"), (True, 3_900, "unknown")]:
        trace = uuid.uuid4().hex
        pair.may_end.clear()
        with ThreadPoolExecutor(1) as pool:
            response = pool.submit(router.complete, body | {"stream": stream}, {"traceparent": f"00-{trace}-00f067aa0ba902b7-01"})
            spans_with("prefill", jaeger, trace)
            still_decoding_us = time.time() * 1e6
            pair.may_end.set()
            assert response.result().status == 200
        spans = spans_with("router.request", jaeger, trace)
        decode, root = spans["decode"], tags(spans["router.request"])
        assert "transfer" not in spans and decode["startTime"] + decode["duration"] >= still_decoding_us - 2
        assert ("gen_ai.response.time_to_first_chunk" in tags(decode)) == stream
        assert (root["gen_ai.usage.input_tokens"], root["gen_ai.usage.cache_read.input_tokens"]) == (ENGINE_TOKENS, pair.cached)
        assert (root["cairn.predicted_gpu_tokens"], root["cairn.predicted_cpu_tokens"], root["cairn.cache_tier"]) == (CACHED, CACHED, tier)
