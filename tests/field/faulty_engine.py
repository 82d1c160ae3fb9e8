"""A mock engine with all three APIs, whose faults also meet the requests of the router itself."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable, Iterable, Iterator

from mock_engine import CUT, MockEngine, Reply, Request

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
PATHS = (CHAT, RESPONSES, MESSAGES)
Fault = Callable[["FaultyEngine", Request], Reply | None]
Event = dict[str, object]
# At /v1/messages, vLLM has no stop reason for any other finish reason.
STOP_REASONS = {"stop": "end_turn", "length": "max_tokens"}


def error(status: int, message: str = "device fault") -> Reply:
    """As vLLM writes it."""
    kind = "BadRequestError" if status == 400 else "InternalServerError"
    return Reply(status, {"error": {"message": message, "type": kind, "param": None, "code": status}})


def body(path: str, text: str, **more: object) -> Event:
    """A request."""
    turns = [{"role": "user", "content": text}]
    return {"model": "m", **({"input": text} if path == RESPONSES else {"messages": turns, "max_tokens": 8}), **more}


def stream(events: Iterable[Event | str]) -> Reply:
    """Sends each event when the iterator has it."""

    def lines() -> Iterator[str]:
        for event in events:
            name = f"event: {event['type']}\n" if isinstance(event, dict) and "type" in event else ""
            yield f"{name}data: {event if isinstance(event, str) else json.dumps(event)}\n\n"

    return Reply(200, lines(), {"content-type": "text/event-stream"})


def answer_events(path: str, tokens: int, reason: str = "stop") -> list[Event | str]:
    """A stream in the order of vLLM. Its first two events have no output."""
    if path == MESSAGES:
        message = {"id": "1", "type": "message", "role": "assistant", "content": [], "usage": {"input_tokens": 9, "output_tokens": 0}}
        delta: Event = {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "a"}}
        start: Event = {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}
        end: Event = {"type": "message_delta", "delta": {"stop_reason": STOP_REASONS.get(reason)}, "usage": {"output_tokens": tokens}}
        return [{"type": "message_start", "message": message}, start, *[delta] * tokens, end, {"type": "message_stop"}]
    if path == RESPONSES:
        # vLLM reports an abort here only for gpt-oss.
        done = {"status": "cancelled" if reason == "abort" else "completed", "error": None, "usage": {"output_tokens": tokens}}
        events: list[Event] = [{"type": "response.created", "response": {"error": None}}, {"type": "response.output_item.added"}]
        text: Event = {"type": "response.output_text.delta", "delta": "a"}
        events += [*[text] * tokens, {"type": "response.completed", "response": done}]
        return [{**event, "sequence_number": number} for number, event in enumerate(events)]

    def chunk(finish_reason: str | None = None, **delta: str) -> Event:
        return {"choices": [{"index": 0, "delta": delta, "finish_reason": finish_reason}]}

    usage: Event = {"choices": [], "usage": {"prompt_tokens": 0, "completion_tokens": tokens}}
    return [chunk(role="assistant", content=""), chunk(), *[chunk(content="a")] * tokens, chunk(reason, content=""), usage, "[DONE]"]


def answer(request: Request, tokens: int = 2, reason: str = "stop") -> Reply:
    if request.json().get("stream"):
        return stream(answer_events(request.path, tokens, reason))
    choice = {"index": 0, "message": {"role": "assistant", "content": "a" * tokens}, "finish_reason": reason}
    return Reply(200, {"choices": [choice], "usage": {"prompt_tokens": 0, "completion_tokens": tokens}})


class FaultyEngine(MockEngine):
    """`fault` sees each generation first, and may return a response of its own."""

    def __init__(self, fault: Fault | None = None) -> None:
        super().__init__(routes=dict.fromkeys(PATHS, answer))
        self.fault = fault
        # All generations, also those that a fault has answered.
        self.generations: list[Request] = []
        self.corpse: Callable[[Request], Reply | None] | None = None
        # Ends streams that a test keeps silent.
        self.released = threading.Event()

    def intercept(self, request: Request) -> Reply | None:
        if self.corpse and (reply := self.corpse(request)):
            return reply
        generates = request.path in (*PATHS, "/v1/completions")
        self.generations += [request] if generates else []
        return self.fault(self, request) if self.fault and generates else None

    def close_port(self) -> None:
        """Open responses go on."""
        self.corpse = lambda _: CUT
        self._server.socket.shutdown(socket.SHUT_RDWR)
        threading.Thread(target=self._server.shutdown, daemon=True).start()

    def die(self, way: str) -> Reply:
        """Returns what the request gets that the engine has died of."""
        if way == "killed":
            self.close_port()
            return CUT
        if way == "vllm":
            self.corpse = lambda request: None if request.path == "/v1/models" else error(503 if request.path == "/health" else 500)
            return error(500, "EngineCore encountered an issue")
        # Envoy passes health checks on, and llm-d's sidecar answers them itself.
        reset = Reply(503, "upstream connect error or disconnect/reset before headers. reset reason: connection termination")
        self.corpse = lambda request: None if (way, request.path) == ("llm-d", "/health") else reset
        return reset
