"""A response that an SDK takes for complete is complete, however its engine or router ends, and whatever stands in front."""

import http.client
import json
import re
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
from client import get, post
from faulty_engine import CHAT, MESSAGES, RESPONSES, STOP_REASONS, FaultyEngine, answer_events, body, stream
from gateway import address, assignment, extension
from mock_engine import MockEngine, Reply, sglang
from pausing_engine import PausingEngine
from pickers import PICKER, Site
from roles import Process
from testkit import HANG_SECONDS, Port, cairn_binary, tool, wait_until

COMPLETIONS = "/v1/completions"
TOKENS = 4
# A token of this length makes a response or an event too long for the router to hold.
LONG_BYTES = 300_000
WHOLE, ERROR = "whole", "error"
PREFILLED = Reply(200, {"choices": [], "kv_transfer_params": {"do_remote_prefill": True}})
# `empty` is an abort before the first token. `flat` is an error without the member `error`, as in OpenAI's specification.
ENDS = ("stop", "long stop", "abort", "long abort", "error", "long error", "empty", "long empty", "flat", "cut")
# An object of the client or the model, which says nothing about the response.
DECOY = {"status": "failed", "stop_reason": "end_turn", "finish_reason": "error"}
FRONTS = ("nothing", "nginx", "envoy", "picker")
FLAT = {"object": "error", "message": "the core has died", "code": 500}


class Call(NamedTuple):
    path: str
    is_streamed: bool
    prompts: int = 1


SINGLES = [Call(path, is_streamed) for path in (CHAT, COMPLETIONS, RESPONSES, MESSAGES) for is_streamed in (False, True)]
LISTS = [Call(COMPLETIONS, is_streamed, prompts=3) for is_streamed in (False, True)]
CALLS = SINGLES + LISTS
# What stands behind the router, and the calls for that. vLLM's protocol transfers a single prompt, so a decode engine serves a list whole.
BEHIND = {"engine": CALLS, "router": CALLS, "sglang_pair": CALLS, "vllm_pair": SINGLES, "vllm_lists": LISTS}


class Engine(FaultyEngine):
    """Ends each response as the header `x-end` says. Of a list, only the second prompt ends early."""

    def __init__(self):
        super().__init__(lambda _, request: self.respond(request) if "x-end" in request.headers else None)
        self.held = threading.Semaphore(0)

    def respond(self, request):
        asked = request.json()
        size, _, end = request.headers["x-end"].rpartition(" ")
        prompts = len(asked["prompt"]) if request.path == COMPLETIONS else 1
        reasons = ["stop"] * prompts
        if end in ("abort", "error", "empty", "flat", "dropped"):
            reasons[prompts // 2] = end
        text = "b" * LONG_BYTES if size else ""

        if asked.get("stream"):
            return stream(self.ended(events(request.path, reasons, text), end))
        whole = json.dumps(FLAT if end == "flat" else response(request.path, reasons, text))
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
    return {"stop": TOKENS, "empty": 0, "dropped": 0}.get(reason, 1)


def finish_reason(reason):
    return "abort" if reason == "empty" else reason


def stop_reason(reason):
    """SGLang calls an abort `end_turn`, which only a response without a token gives away."""
    return "end_turn" if reason == "empty" else STOP_REASONS.get(reason)


def events(path, reasons, more):
    [reason, *_] = reasons
    if "flat" in reasons:
        # Anthropic's SDK raises only for the event's name, and OpenAI's only for its data.
        error = FLAT | {"type": "error"} if path == RESPONSES else FLAT
        return [*events(path, ["stop"], "")[:3], error, *([] if path == RESPONSES else events(path, ["stop"], "")[-1:])]
    if path == MESSAGES:
        *first, delta, last = answer_events(path, length(reason))
        return [*first, delta | {"delta": {"stop_reason": stop_reason(reason)}}, last | {"more": more}]
    if path == RESPONSES:
        *first, last = answer_events(path, length(reason))
        name = "response.failed" if reason == "error" else "response.completed"
        return [*first, last | {"type": name, "response": response(path, reasons, more)}]

    def chunk(index, text, reason=None):
        return {"choices": [{"index": index, "text": text, "delta": {"content": text}, "finish_reason": finish_reason(reason)}]}

    tokens = [chunk(index, "a") for index, reason in enumerate(reasons) for _ in range(length(reason))]
    ends = [chunk(index, more, reason) for index, reason in enumerate(reasons) if reason != "dropped"]
    return [chunk(0, ""), chunk(0, ""), *tokens, *ends, "[DONE]"]


def response(path, reasons, more):
    [reason, *_] = reasons
    text = "a" * length(reason)
    usage = {"input_tokens": 9, "output_tokens": length(reason)}
    if path == MESSAGES:
        call = {"type": "tool_use", "id": "1", "name": "f", "input": DECOY | {"more": more}}
        content = [{"type": "text", "text": text}, *([call] if text else [])]
        message = {"type": "message", "content": content, "stop_reason": stop_reason(reason), "usage": usage}
        return {key: value for key, value in message.items() if value is not None}
    if path == RESPONSES:
        # vLLM says `cancelled` for gpt-oss and `completed` for other models. SGLang says `failed`.
        status = {"abort": "cancelled", "error": "failed"}.get(reason, "completed")
        error = {"code": "server_error", "message": "Generation aborted"} if reason == "error" else None
        output = [{"type": "message", "content": [{"type": "output_text", "text": text}]}] if text else []
        return {"metadata": DECOY, "output": output, "status": status, "error": error, "instructions": more, "usage": usage}

    def choice(reason):
        text = "a" * length(reason)
        return {"finish_reason": finish_reason(reason), "text": text + more, "message": {"content": text + more}}

    return {"choices": [choice(reason) for reason in reasons]}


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


def nginx(folder, port, router):
    """With its defaults, nginx speaks HTTP/1.0 to the router."""
    temporary = "".join(f"{kind}_temp_path {folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    server = f"server {{ listen {port}; location / {{ proxy_pass {router.url}; }} }}"
    config = folder / "nginx.conf"
    config.write_text(
        f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}} http {{ access_log off; {temporary} {server} }}"
    )
    return [tool("nginx"), "-e", "stderr", "-c", str(config)]


def envoy(folder, port, router):
    """A plain proxy, without the picker."""
    route = {"match": {"prefix": "/"}, "route": {"cluster": "router", "timeout": "0s"}}
    manager = extension(
        "filters.network",
        "http_connection_manager",
        "HttpConnectionManager",
        stat_prefix="front",
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        http_filters=[extension("filters.http", "router", "Router")],
    )
    listener = {"address": address(str(port)), "enable_reuse_port": False, "filter_chains": [{"filters": [manager]}]}
    cluster = {"name": "router", "load_assignment": assignment("router", [router.url])}
    config = folder / "envoy.json"
    config.write_text(json.dumps({"static_resources": {"listeners": [listener], "clusters": [cluster]}}))
    return [tool("envoy"), "-c", str(config), "--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]


@contextmanager
def in_front(front, site, router, engine):
    """The URL that clients use."""
    if front == "nothing":
        yield router.url
    elif front == "picker":
        yield site.envoy([router], [engine]).urls["header"]
    else:
        port = Port()
        process = Process(front, {"nginx": nginx, "envoy": envoy}[front](site.folder, port, router), site.folder)
        try:
            wait_until(front, lambda: get(f"http://{port}/livez").status == 200, ignore=(OSError,))
            yield f"http://{port}"
        finally:
            process.kill()
            port.release()


def router_for(site, engine, behind, **settings):
    if behind == "engine":
        return site.router([engine], **settings)
    if behind == "router":
        return site.router([MockEngine()], policy="pass-through", pass_through_url=engine.url, **settings)
    if behind == "vllm_lists":
        return site.router([MockEngine(), engine], ["prefill", "decode"], **settings)

    # A decode engine of SGLang serves no whole requests, so every request is split.
    engine.owner = "sglang"
    engine.routes |= sglang(disaggregation_mode="decode").routes
    prefill = MockEngine() if behind == "vllm_pair" else sglang(disaggregation_mode="prefill")
    prefill.routes |= {call.path: lambda _: PREFILLED for call in CALLS}
    paired = {"events": "off", "revision": "a", "revision_only": True}
    return site.cluster([prefill, engine], [{"role": "prefill", **paired}, paired], **settings)


@contextmanager
def deployment(folder, front, behind="engine"):
    """The engine that answers, the router, and a client. Behind the picker, a decode engine stands for its sidecar too."""
    with Site(cairn_binary(), cairn_binary(), folder) as site:
        engine = Engine()
        picker = {"picker": PICKER} if front == "picker" else {}
        router = router_for(site, engine, behind, drain_grace_ms=200, quarantine_ms=0, **picker)
        with in_front(front, site, router, engine) as url:
            yield engine, router, Client(url)
        engine.released.set()


# The picker can't pass requests through to another router.
@pytest.mark.parametrize(("front", "behind"), [each for each in product(FRONTS, BEHIND) if each != ("picker", "router")])
def test_response_is_whole_or_an_error_however_the_engine_ends(tmp_path, front, behind):
    table = list(product(BEHIND[behind], ENDS))
    with deployment(tmp_path, front, behind) as (_, _, client), ThreadPoolExecutor(4) as callers:
        found = dict(zip(table, callers.map(lambda row: client.ask(*row), table), strict=True))
    assert {row: result for row, result in found.items() if result != (WHOLE if "stop" in row[1] else ERROR)} == {}


@pytest.mark.parametrize("content_type", ["application/json", "text/event-stream", None])
@pytest.mark.parametrize("behind", ["engine", "router"])
def test_response_is_whole_or_an_error_with_any_content_type(tmp_path, behind, content_type):
    """The P/D proxies of vLLM and LMCache send every response in chunks, and with the same type or none."""

    def relabelled(engine, request):
        if "x-end" not in request.headers:
            return None
        sent = engine.respond(request).body
        return Reply(200, iter([sent]) if isinstance(sent, str) else sent, {"content-type": content_type} if content_type else {})

    table = list(product(CALLS, ("stop", "abort", "error", "cut")))
    with deployment(tmp_path, "nothing", behind) as (engine, _, client), ThreadPoolExecutor(4) as callers:
        engine.fault = relabelled
        found = dict(zip(table, callers.map(lambda row: client.ask(*row), table), strict=True))
    assert {row: result for row, result in found.items() if result != (WHOLE if row[1] == "stop" else ERROR)} == {}


@pytest.mark.parametrize("behind", ["engine", "router"])
def test_failed_response_keeps_the_message_of_the_engine(tmp_path, behind):
    with deployment(tmp_path, "nothing", behind) as (_, router, _):
        whole, streamed = (post(router.url + RESPONSES, body(RESPONSES, "a", stream=each), {"x-end": "error"}) for each in (False, True))
    assert (whole.status, whole.json()["error"]["message"]) == (500, "Generation aborted")
    assert re.findall(rb"event: (\S+)", streamed.body)[-2:] == [b"error", b"response.failed"]


@pytest.mark.parametrize("behind", ["engine", "router"])
def test_choice_that_vllm_drops_before_its_token_is_an_error(tmp_path, behind):
    calls = [call for call in CALLS if call.is_streamed and call.path in (CHAT, COMPLETIONS)]
    with deployment(tmp_path, "nothing", behind) as (_, _, client):
        assert {call: client.ask(call, "dropped") for call in calls} == dict.fromkeys(calls, ERROR)


@pytest.mark.parametrize("front", ["nothing", "picker"])
def test_sdk_raises_for_a_response_that_a_pause_has_aborted(tmp_path, front):
    def raises(call):
        engine.paused.clear()
        router.wait_for([engine])
        try:
            result = client.anthropic.messages.create(**body(call.path, "story"), stream=call.is_streamed)
            list(result if call.is_streamed else [])
        except Exception:
            return True
        return False

    with Site(cairn_binary(), cairn_binary(), tmp_path) as site:
        engine = PausingEngine("sglang")
        router = site.router([engine], **({"picker": PICKER} if front == "picker" else {}))
        with in_front(front, site, router, engine) as url:
            client = Client(url)
            for call in (Call(MESSAGES, False), Call(MESSAGES, True)):
                engine.reason = "length"
                assert not raises(call)
                engine.reason = "stop"
                # On a busy host, the mock's replies can be too late.
                assert any(raises(call) for _ in range(10))


def test_repeated_finish_reason_ends_no_other_choice(tmp_path):
    """TensorRT-LLM repeats a finish reason while other choices go on, and a proxy may end a broken stream properly."""
    [first, second] = [{"choices": [{"index": index, "text": "a", "finish_reason": None}]} for index in (0, 1)]
    stop = {"choices": [{"index": 0, "text": "", "finish_reason": "stop"}]}
    with deployment(tmp_path, "nothing", "router") as (engine, _, client):
        engine.fault = lambda *_: stream([first, second, stop, second, stop])
        with pytest.raises(openai.APIError, match="stopped before the end"):
            list(client.openai.completions.create(model="m", prompt="a", n=2, stream=True))


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
@pytest.mark.parametrize("front", FRONTS)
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
