"""Ends disaggregated requests early: the client disconnects, the decode engine rejects the request, or one of the engines dies.

Each must end without waiting for a timeout, and leave no KV blocks reserved on the engines that remain. An engine that waits for a
decode engine in vain keeps the blocks of a prompt for 30 s with NIXL, and for 480 s with Mooncake.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any

from load import tokens
from processes import MODEL, Engine, call_json, wait_until

LENGTH = 6_000
PREFIX = 2_048  # tokens of a prompt that only the prefill engine has cached
SLOTS = 4  # sequences that an engine runs at once
NUMBERS = itertools.count(1)  # gives each request a prompt of its own
FREE = 0.02  # share of the cache that counts as free: a prompt takes 18 %


def prompt_of(number: int) -> list[int]:
    return tokens(2_000 + number, LENGTH)


class Request:
    """A streamed request through the router, from before its prefill."""

    def __init__(self, url: str, number: int, max_tokens: int, min_tokens: object = 0) -> None:
        self.trace_id = f"{0xB4000 + number:032x}"
        self.connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=120)
        body = {
            "model": MODEL, "prompt": prompt_of(number), "max_tokens": max_tokens, "min_tokens": min_tokens,
            "temperature": 0, "ignore_eos": True, "stream": True}
        headers = {"content-type": "application/json", "traceparent": f"00-{self.trace_id}-00000000000000b4-01"}
        self.connection.request("POST", "/v1/completions", json.dumps(body), headers)

    def plan(self, url: str) -> dict[str, Any] | None:
        """The router's decision, once it is made."""
        decisions = call_json(url + "/cairn/decisions?limit=10")["decisions"]
        return next((decision for decision in decisions if decision["trace_id"] == self.trace_id), None)


@contextlib.contextmanager
def busy(url: str) -> Iterator[None]:
    """Lets the decode engine compute a long prompt, so that the router disaggregates the next one. Aborts it at the end."""
    number = next(NUMBERS)

    def is_idle() -> bool:
        candidates = call_json(url + "/cairn/explain", {"model": MODEL, "prompt": prompt_of(number)})["candidates"]
        return all(candidate["in_flight"] == 0 for candidate in candidates if candidate["why_not"] is None)

    # A load report can still show an earlier response. The router would spare that response, and disaggregate this prompt instead.
    wait_until("a report of an idle decode engine", is_idle)
    request = Request(url, number, 64)
    wait_until("the router's decision", lambda: request.plan(url))
    try:
        yield
    finally:
        request.connection.close()


def start(
    url: str, prefill: Engine, max_tokens: int = 64, min_tokens: object = 0, after_caching: Callable[[], object] = lambda: None
) -> Request:
    """Starts a request that the router disaggregates. The router must be new: at its default speeds, the cached prefix saves more
    than the transfer costs, however busy the machine is."""
    number = next(NUMBERS)
    body = {"model": MODEL, "prompt": prompt_of(number), "max_tokens": max_tokens}
    call_json(prefill.url + "/v1/completions", body | {"prompt": body["prompt"][:PREFIX], "max_tokens": 1})
    after_caching()
    wait_until("the router to prefer the pair", lambda: call_json(url + "/cairn/explain", body)["decode"])
    wait_until("an idle prefill engine", lambda: prefill.metric("vllm:num_requests_running") == 0)
    request = Request(url, number, max_tokens, min_tokens)
    plan = wait_until("the router's decision", lambda: request.plan(url))
    assert plan["decode"], plan
    return request


def reserved(engine: Engine) -> float:
    """Share of an idle engine's cache that is reserved. The engine updates the metric with its next step, so this sends a short request."""
    call_json(engine.url + "/v1/completions", {"model": MODEL, "prompt": [7], "max_tokens": 1})
    return engine.metric("vllm:kv_cache_usage_perc")


def errors_in(stream: bytes) -> list[dict[str, Any]]:
    """The events that report an error. The model can generate the word too."""
    events = [json.loads(line[5:]) for line in stream.splitlines() if line.startswith(b"data: {")]
    return [event for event in events if "error" in event or any(choice["finish_reason"] == "error" for choice in event["choices"])]


def client_gone(url: str, prefill: Engine, decode: Engine) -> None:
    request = start(url, prefill, max_tokens=2_000)
    before = decode.metric("vllm:generation_tokens_total")
    wait_until("the prefill to start", lambda: prefill.metric("vllm:num_requests_running") > 0)
    request.connection.close()
    wait_until("free caches", lambda: reserved(prefill) < FREE and reserved(decode) < FREE)
    assert decode.metric("vllm:generation_tokens_total") - before < 2_000, "the request ran to its end"


def decode_refuses(url: str, prefill: Engine, decode: Engine) -> None:
    # Only the decode request has `min_tokens`, and more than `max_tokens` is invalid.
    response = start(url, prefill, max_tokens=4, min_tokens=5).connection.getresponse()
    text = response.read()
    assert response.status == 400, text


def decode_cannot_parse(url: str, prefill: Engine, decode: Engine) -> None:
    # vLLM releases no blocks for such a body, so the router has to.
    response = start(url, prefill, min_tokens="many").connection.getresponse()
    text = response.read()
    assert response.status == 400, text


def decode_killed(url: str, prefill: Engine, decode: Engine) -> None:
    response = start(url, prefill, max_tokens=2_000).connection.getresponse()
    response.readline()
    decode.kill()
    assert errors_in(response.read()), "the stream ended without an error"


def prefill_killed(url: str, prefill: Engine, decode: Engine) -> None:
    request = start(url, prefill)
    wait_until("the prefill to start", lambda: prefill.metric("vllm:num_requests_running") > 0)
    prefill.kill()
    response = request.connection.getresponse()
    text = response.read()
    assert response.status == 200 and text.endswith(b"data: [DONE]\n\n"), text[-300:]


def prefill_killed_before_transfer(url: str, prefill: Engine, decode: Engine) -> None:
    request = start(url, prefill)
    before = prefill.metric("vllm:request_success_total")
    # The decode engine fetches no blocks while other sequences have all its slots.
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", decode.port)) as others:
        body = {"model": MODEL, "prompt": [7], "n": SLOTS, "max_tokens": 4_000, "ignore_eos": True}
        others.request("POST", "/v1/completions", json.dumps(body), {"content-type": "application/json"})
        wait_until("the prefill to end", lambda: prefill.metric("vllm:request_success_total") > before)
        wait_until("the decode request to wait", lambda: decode.metric("vllm:num_requests_waiting") > 0)
        assert reserved(prefill) > FREE, "the blocks are gone already"
        prefill.kill()
    response = request.connection.getresponse()
    text = response.read()
    assert not errors_in(text)
    assert response.status == 200 and text.endswith(b"data: [DONE]\n\n"), text[-300:]


ALL = (client_gone, decode_refuses, decode_cannot_parse, decode_killed, prefill_killed)
