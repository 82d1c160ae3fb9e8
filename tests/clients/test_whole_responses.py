"""A response that an SDK takes for complete is complete, however its engine or router ends, and whatever stands in front."""

import http.client
import json
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import product
from typing import NamedTuple

import anthropic
import openai
import pytest
from client import get
from faulty_engine import CHAT, MESSAGES, RESPONSES, FaultyEngine, answer_events, body, stream
from mock_engine import MockEngine, Reply, sglang
from roles import Process
from pickers import PICKER, Site
from testkit import HANG_SECONDS, Port, cairn_binary, tool, wait_until

COMPLETIONS = "/v1/completions"
TOKENS = 4
# A token of this length makes a response or an event too long for the router to hold.
LONG_BYTES = 300_000
WHOLE, ERROR = "whole", "error"
PREFILLED = Reply(200, {"choices": [], "kv_transfer_params": {"do_remote_prefill": True}})


class Call(NamedTuple):
    path: str
    is_streamed: bool
    prompts: int = 1


CALLS = [Call(path, is_streamed) for path in (CHAT, COMPLETIONS, RESPONSES, MESSAGES) for is_streamed in (False, True)]
CALLS += [Call(COMPLETIONS, is_streamed, prompts=3) for is_streamed in (False, True)]


class Engine(FaultyEngine):
    """Ends each response as the header `x-end` says. Of a list, only the second prompt ends early."""

    def __init__(self):
        super().__init__(lambda _, request: self.respond(request) if "x-end" in request.headers else None)
        self.held = threading.Semaphore(0)

    def respond(self, request):
        asked, end = request.json(), request.headers["x-end"]
        prompts = len(asked["prompt"]) if request.path == COMPLETIONS else 1
        reasons = ["stop"] * prompts
        if "abort" in end:
            reasons[prompts // 2] = "abort"
        text = "b" * LONG_BYTES if "long" in end else ""
        if asked.get("stream"):
            return stream(self.ended(events(request.path, reasons, text), end))
        whole = json.dumps(response(request.path, reasons, text))
        if end in ("cut", "held"):
            return Reply(200, self.ended([whole[:9], whole[9:18], whole[18:27], whole[27:]], end), {"content-type": "application/json"})
        return Reply(200, whole, {"content-type": "application/json"})

    def ended(self, parts, end):
        yield from parts[:3]
        # The router has then begun its response.
        time.sleep(0.05)
        if end == "held":
            self.held.release()
            self.released.wait(HANG_SECONDS)
        if end in ("cut", "held"):
            raise ConnectionAbortedError
        yield from parts[3:]


def length(reason):
    return TOKENS if reason == "stop" else 1


def events(path, reasons, more):
    if path in (RESPONSES, MESSAGES):
        *first, last = answer_events(path, length(reasons[0]), reasons[0])
        return [*first, last | {"more": more}]

    def chunk(index, text, reason=None):
        return {"choices": [{"index": index, "text": text, "delta": {"content": text}, "finish_reason": reason}]}

    tokens = [chunk(index, "a") for index, reason in enumerate(reasons) for _ in range(length(reason))]
    ends = [chunk(index, more, reason) for index, reason in enumerate(reasons)]
    return [chunk(0, ""), chunk(0, ""), *tokens, *ends, "[DONE]"]


def response(path, reasons, more):
    texts = ["a" * length(reason) + more for reason in reasons]
    if path == MESSAGES:
        return {"type": "message", "content": [{"type": "text", "text": texts[0]}], "stop_reason": reasons[0]}
    if path == RESPONSES:
        output = [{"type": "message", "content": [{"type": "output_text", "text": texts[0]}]}]
        return {"status": "completed" if reasons == ["stop"] else "cancelled", "output": output}
    choices = zip(texts, reasons, strict=True)
    return {"choices": [{"text": text, "message": {"content": text}, "finish_reason": reason} for text, reason in choices]}


class Client:
    def __init__(self, url):
        self.openai = openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, timeout=HANG_SECONDS)
        self.anthropic = anthropic.Anthropic(base_url=url, api_key="none", max_retries=0, timeout=HANG_SECONDS)
        self.apis = {
            CHAT: self.openai.chat.completions,
            COMPLETIONS: self.openai.completions,
            RESPONSES: self.openai.responses,
            MESSAGES: self.anthropic.messages,
        }

    def ask(self, call, end):
        """`WHOLE`, `ERROR`, or else the text that the SDK has taken for complete."""
        prompt = f"{call} {end}"
        asked = {"model": "m", "prompt": [prompt] * call.prompts} if call.path == COMPLETIONS else body(call.path, prompt)
        try:
            result = self.apis[call.path].create(**asked, stream=call.is_streamed, extra_headers={"x-end": end})
            parts = list(result) if call.is_streamed else [result]
        except (openai.APITimeoutError, anthropic.APITimeoutError):
            raise
        # While they read a stream, the SDKs pass on the errors of their HTTP library.
        except Exception:
            return ERROR
        text = "".join(text_of(call, part) for part in parts).replace("b", "")
        return WHOLE if text == "a" * TOKENS * call.prompts else text


def text_of(call, part):
    if call.path == COMPLETIONS:
        return "".join(choice.text for choice in part.choices)
    if call.path == CHAT:
        return "".join((choice.delta if call.is_streamed else choice.message).content for choice in part.choices)
    if not call.is_streamed:
        return part.output_text if call.path == RESPONSES else part.content[0].text
    if part.type == "response.output_text.delta":
        return part.delta
    return part.delta.text if part.type == "content_block_delta" else ""


@contextmanager
def nginx(site, router):
    """With its defaults, nginx speaks HTTP/1.0 to the router."""
    port, folder = Port(), site.folder
    temporary = "".join(f"{kind}_temp_path {folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    server = f"server {{ listen {port}; location / {{ proxy_pass {router.url}; }} }}"
    config = folder / "nginx.conf"
    config.write_text(
        f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}} http {{ access_log off; {temporary} {server} }}"
    )
    process = Process("nginx", [tool("nginx"), "-e", "stderr", "-c", str(config)], folder)
    try:
        wait_until("nginx", lambda: get(f"http://{port}/livez").status == 200, ignore=(OSError,))
        yield f"http://{port}"
    finally:
        process.kill()
        port.release()


@contextmanager
def deployment(folder, front, split=None):
    """The engine that answers, the router, and a client. `split` is the protocol of a disaggregated pair."""
    with Site(cairn_binary(), cairn_binary(), folder) as site:
        engine = Engine()
        settings = {"drain_grace_ms": 200, "quarantine_ms": 0}
        if front == "envoy":
            settings["picker"] = PICKER
        if split:
            # A decode engine of SGLang serves no whole requests, so every request is split.
            engine.owner = "sglang"
            engine.routes |= sglang(disaggregation_mode="decode").routes
            prefill = sglang(disaggregation_mode="prefill") if split == "sglang" else MockEngine()
            prefill.routes |= {call.path: lambda _: PREFILLED for call in CALLS}
            paired = {"events": "off", "revision": "a", "revision_only": True}
            router = site.cluster([prefill, engine], [{"role": "prefill", **paired}, paired], **settings)
        else:
            router = site.router([engine], **settings)
        if front == "nginx":
            with nginx(site, router) as url:
                yield engine, router, Client(url)
        else:
            yield engine, router, Client(site.envoy([router], [engine]).urls["header"] if front == "envoy" else router.url)
        engine.released.set()


@pytest.mark.parametrize(("front", "split"), [*product(("nothing", "nginx"), (None, "vllm", "sglang")), ("envoy", None)])
def test_response_is_whole_or_an_error_however_the_engine_ends(tmp_path, front, split):
    table = list(product(CALLS, ("stop", "long stop", "abort", "long abort", "cut")))
    # The router finds no abort in long responses of these APIs.
    table = [(call, end) for call, end in table if end != "long abort" or call.path in (CHAT, COMPLETIONS)]
    if split == "vllm":
        # vLLM's protocol transfers a single prompt.
        table = [(call, end) for call, end in table if call.prompts == 1]
    with deployment(tmp_path, front, split) as (_, _, client), ThreadPoolExecutor(4) as callers:
        found = dict(zip(table, callers.map(lambda row: client.ask(*row), table), strict=True))
    assert {row: result for row, result in found.items() if result != (WHOLE if "stop" in row[1] else ERROR)} == {}


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
@pytest.mark.parametrize("front", ["nothing", "nginx", "envoy"])
def test_response_is_an_error_if_the_router_ends(tmp_path, front, how):
    with deployment(tmp_path, front) as (engine, router, client), ThreadPoolExecutor(len(CALLS)) as callers:
        results = {call: callers.submit(client.ask, call, "held") for call in CALLS}
        assert all(engine.held.acquire(timeout=HANG_SECONDS) for _ in CALLS)
        router.role.signal(how)
        assert {call: result.result() for call, result in results.items()} == dict.fromkeys(CALLS, ERROR)


def test_slow_client_gets_the_end_of_a_whole_response_over_http10(tmp_path):
    asked = json.dumps(body(CHAT, "a", stream=True))
    with deployment(tmp_path, "nothing") as (_, router, _), socket.socket() as connection:
        host, port = router.url.removeprefix("http://").split(":")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.connect((host, int(port)))
        connection.sendall(f"POST {CHAT} HTTP/1.0\r\nx-end: long stop\r\ncontent-length: {len(asked)}\r\n\r\n{asked}".encode())
        wait_until("the end", lambda: b'streams_ended_total{reason="done"} 1' in get(f"{router.url}/metrics").body)
        received = http.client.HTTPResponse(connection)
        received.begin()
        assert received.read().endswith(b"[DONE]\n\n")
