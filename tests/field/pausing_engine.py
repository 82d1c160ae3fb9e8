"""A mock engine that pauses just before the end of a response, and gives that response an ordinary reason."""

import json
import threading
import time
from collections.abc import Iterator

from faulty_engine import CHAT, MESSAGES, RESPONSES, Event, FaultyEngine, answer, answer_events, stream
from mock_engine import Reply, Request, sglang, vllm_metrics


class PausingEngine(FaultyEngine):
    """Pauses at each request with a story. `reason` is the finish reason of the story."""

    def __init__(self, owner: str) -> None:
        super().__init__(lambda _, request: self.tell(request) if b"story" in request.body else None)
        self.owner, self.paused = owner, threading.Event()
        self.reason, self.running, self.reply_seconds = "stop", 0, 0.0
        # Whether SGLang becomes unhealthy instead, as in a shutdown or after a long step.
        self.fails_checks = False
        if owner == "vllm":
            self.routes["/is_paused"] = lambda _: self.late(Reply(200, {"is_paused": self.paused.is_set()}))
            self.routes["/metrics"] = lambda request: vllm_metrics(self.running)(request)
            return

        self.routes["/server_info"] = sglang().routes["/server_info"]
        self.routes["/ready"] = lambda _: self.late(Reply(503 if self.paused.is_set() else 200))
        self.routes["/ping"] = lambda _: Reply(503 if self.paused.is_set() and self.fails_checks else 200)
        self.routes["/v1/loads"] = lambda _: Reply(200, {"loads": [self.load()]})

    def load(self) -> dict[str, int]:
        return {"num_running_reqs": self.running, "num_waiting_reqs": 0, "token_usage": 0}

    def late(self, reply: Reply) -> Reply:
        time.sleep(self.reply_seconds)
        return reply

    def tell(self, request: Request) -> Reply:
        if request.json().get("stream"):
            return stream(self.pause_within(answer_events(request.path, 2, self.reason)))
        self.paused.set()
        whole: dict[str, object] = {
            CHAT: answer(request, reason=self.reason).body,
            MESSAGES: {"type": "message", "content": [{"text": "aa"}], "stop_reason": {"stop": "end_turn"}.get(self.reason, "max_tokens")},
            RESPONSES: {"output": [{"text": "aa"}], "status": "completed" if self.reason == "stop" else "incomplete"},
        }
        return Reply(200, json.dumps(whole[request.path]))

    def pause_within(self, events: list[Event | str]) -> Iterator[Event | str]:
        yield from events[:3]
        # The router has then begun its response.
        time.sleep(0.05)
        self.paused.set()
        yield from events[3:]
