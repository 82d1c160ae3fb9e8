"""With `continue_streams`, a stream goes on after its engine has failed, or ends with an error and a counted reason."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from client import get, post
from faulty_engine import CHAT, MESSAGES, Event, FaultyEngine, answer_events, body, stream
from mock_engine import Reply, Request, vllm_metrics
from testbed import Testbed
from testkit import HANG_SECONDS, wait_until

COMPLETIONS = "/v1/completions"
ASSETS = Path(__file__).parents[2] / "crates" / "tokens" / "assets"
PROMPT, ANSWER = "the password is swordfish", "a crab 🦀 walks by"
# The model has one token for each byte. GPT-2's vocabulary writes bytes that aren't printable as the characters from U+0100 on.
PRINTABLE = [*range(33, 127), *range(161, 173), *range(174, 256)]
NAMES = {byte: chr(byte) for byte in PRINTABLE} | {byte: chr(256 + i) for i, byte in enumerate(sorted({*range(256)} - {*PRINTABLE}))}
VOCABULARY = json.loads((ASSETS / "tokenizer.json").read_text())["model"]["vocab"]
BYTES = {VOCABULARY[name]: byte for byte, name in NAMES.items()}


def encode(text: str) -> list[int]:
    return [VOCABULARY[NAMES[byte]] for byte in text.encode()]


def decode(ids: list[int]) -> str:
    return bytes(BYTES[each] for each in ids).decode(errors="replace")


def generate(request: Request, name: str, flaw: str) -> Iterator[Event | str]:
    """The events of vLLM's stream generators, with the text of its detokenizer."""
    asked, is_chat = request.json(), request.path == CHAT
    given = asked.get("kv_transfer_params", {}).get("prompt_token_ids") if is_chat else asked["prompt"]
    prompt = given if isinstance(given, list) and flaw != "ignores ids" else encode(PROMPT)
    output = encode(PROMPT + ANSWER)[len(prompt) :][: asked["max_tokens"]]
    shown = (lambda ids: ids) if asked.get("return_token_ids") else (lambda _: None)
    stop, text, sent, count = asked.get("stop", ""), "", 0, 0
    leaked = decode(prompt) if flaw == "leaks" or decode(prompt).endswith("\ufffd") else ""
    if is_chat:
        yield {"id": name, "choices": [{"index": 0, "delta": {"role": "assistant", "content": ""}}], "prompt_token_ids": shown(prompt)}
    for count in range(1, len(output) + 1):
        text = leaked + decode(output[:count]).rstrip("\ufffd")
        reason = "stop" if stop and stop in text else "length" if count == len(output) else None
        ready = text.partition(stop)[0] if reason == "stop" else text[: max(0, len(text) - (len(stop) - 1 if stop and not reason else 0))]
        new, sent = ready[sent:], max(sent, len(ready))
        choice = {"delta": {"content": new}} if is_chat else {"text": new, "prompt_token_ids": shown(prompt) if count == 1 else None}
        end = {"finish_reason": reason, "stop_reason": stop if reason == "stop" else None}
        yield {"id": name, "choices": [{"index": 0, **choice, **end, "token_ids": shown(output[count - 1 : count])}]}
        if reason:
            break
    if asked.get("stream_options", {}).get("include_usage"):
        usage = {"prompt_tokens": len(prompt), "total_tokens": len(prompt) + count, "completion_tokens": count}
        yield {"id": name, "choices": [], "usage": usage}
    yield "[DONE]"


class Pool:
    """Engines whose streams fail in the order of `deaths`: after how many events, and how."""

    def __init__(self, bed: Testbed, count: int = 2, roles: tuple[str, ...] = (), **settings: object) -> None:
        self.deaths: list[tuple[int, str]] = []
        self.flaw = ""
        self.requests: list[tuple[FaultyEngine, Any]] = []
        self.engines = [FaultyEngine(self.serve) for _ in range(count)]
        self.bed, self.roles, self.settings = bed, roles, {"continue_streams": True, "tokenizer": str(ASSETS), **settings}
        self.together = threading.Barrier(1)

    def start(self) -> Pool:
        if self.roles:
            self.router = self.bed.cluster(self.engines, [{"role": role, "events": "off"} for role in self.roles], **self.settings)
        else:
            self.router = self.bed.router(self.engines, (), True, **self.settings)
        if self.settings["tokenizer"]:
            wait_until("the tokenizer", lambda: self.router.explain(body(CHAT, "a"), "token_ids=true").get("token_ids"))
        return self

    def serve(self, engine: FaultyEngine, request: Request) -> Reply | None:
        if PROMPT.encode() not in request.body and b'"prompt":[' not in request.body:
            return None
        self.requests.append((engine, request.json()))
        if not request.json()["stream"]:
            return Reply(200, {"choices": [], "kv_transfer_params": {"do_remote_prefill": True}})
        is_first = b"prompt_token_ids" not in request.body and b'"prompt":[' not in request.body
        whole = answer_events(MESSAGES, 9) if request.path == MESSAGES else generate(request, engine.url, "" if is_first else self.flaw)
        after, way = self.deaths.pop(0) if self.deaths else (-1, "")

        def events() -> Iterator[Event | str]:
            for count, event in enumerate(whole):
                if count == after:
                    self.together.wait(HANG_SECONDS)
                    yield from die(engine, way)
                    return
                yield event

        return stream(events())

    def ask(self, path: str = CHAT, **more: object) -> list[Any]:
        """The events that the client gets."""
        asked = {"model": "m", "prompt": PROMPT} if path == COMPLETIONS else body(path, PROMPT)
        response = post(self.router.url + path, {**asked, "stream": True, "max_tokens": 99, **more})
        assert response.status == 200 and b"swordfish" not in response.body, response
        assert b'token_ids": [' not in response.body and b'token_ids":[' not in response.body
        lines = [line[6:] for line in response.body.decode().splitlines() if line.startswith("data: ")]
        return [line if line == "[DONE]" else json.loads(line) for line in lines]

    def counted(self, name: str = "streams_interrupted_total") -> dict[str, int]:
        lines = get(f"{self.router.url}/metrics").body.decode().splitlines()
        found = [line.split() for line in lines if line.startswith(f"cairn_router_{name}")]
        return {labels.split('"')[-2] if '"' in labels else "": int(value) for labels, value in found if value != "0"}


def die(engine: FaultyEngine, way: str) -> Iterator[Event | str]:
    if way in ("killed", "silent", "abort"):
        engine.close_port()
    if way == "silent":
        engine.released.wait(HANG_SECONDS)
    if way == "error":
        yield {"error": {"message": "EngineCore encountered an issue", "code": 500}}
    elif way in ("abort", "wanted abort"):
        yield {"choices": [{"index": 0, "delta": {}, "finish_reason": "abort", "token_ids": []}]}
    else:
        raise ConnectionAbortedError
    yield "[DONE]"


def summary(events: list[Any]) -> tuple[str, list[object]]:
    """The text, and how the stream ends."""
    assert len({event["id"] for event in events if "id" in event}) == 1
    choices = [choice for event in events if isinstance(event, dict) for choice in event.get("choices", ())]
    text = "".join(choice.get("text") or choice.get("delta", {}).get("content", "") for choice in choices)
    reasons = [choice["finish_reason"] for choice in choices if choice.get("finish_reason")]
    last = [event if event == "[DONE]" else event.get("usage") or event["error"]["code"] for event in events if not has_choice(event)]
    return text, reasons + last


def has_choice(event: Any) -> bool:
    return isinstance(event, dict) and bool(event.get("choices"))


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS])
def test_stream_goes_on_from_any_event(today: Testbed, path: str) -> None:
    pool = Pool(today).start()
    cuts = 0
    for more in ({"stream_options": {"include_usage": True}, "stop": "🦀 wal"}, {"max_tokens": 14}):
        events = pool.ask(path, **more)
        whole = summary(events)
        assert whole[0] == ("a crab " if "stop" in more else "a crab 🦀 wa")
        for after in range(2, len(events)):
            pool.deaths, cuts = [(after, "cut")], cuts + 1
            assert summary(pool.ask(path, **more)) == whole, after
    # A stream that fails before any output is retried.
    assert pool.counted()["continued"] + pool.counted("retries_total").get("cut", 0) == cuts
    assert pool.counted().keys() == {"continued"} and pool.counted("requests_total") == {"2xx": cuts + 2}
    assert pool.counted("kept_bytes") == {}


@pytest.mark.parametrize("way", ["killed", "error", "abort", "wanted abort", "silent"])
def test_stream_goes_on_however_its_engine_dies(today: Testbed, way: str) -> None:
    pool = Pool(today, frozen_after_ms=300).start()
    pool.deaths = [(5, way)]
    assert summary(pool.ask()) == (ANSWER, ["length", "[DONE]"])
    assert pool.counted() == {"continued": 1} and pool.counted("streams_ended_total") == {"done": 1}
    assert pool.requests[0][0] is not pool.requests[1][0]
    pool.requests[0][0].released.set()


def test_stream_that_a_trainer_aborts_ends_there(today: Testbed) -> None:
    pool = Pool(today, training={"enabled": True}).start()
    pool.deaths = [(5, "wanted abort")]
    assert summary(pool.ask())[1] == ["abort", "[DONE]"]
    assert len(pool.requests) == 1 and pool.counted() == pool.counted("streams_ended_total") == {"aborted": 1}


def test_stream_with_versions_of_weights_is_not_continued(today: Testbed) -> None:
    pool = Pool(today).start()
    pool.deaths = [(5, "cut")]
    pool.ask(return_weight_versions=True)
    assert pool.counted() == {"details": 1}


def test_engines_that_always_ignore_ids_are_a_finding(today: Testbed) -> None:
    pool = Pool(today).start()
    for pool.flaw, is_found in [("ignores ids", False), ("ignores ids", False), ("ignores ids", True), ("", False)]:
        pool.deaths = [(5, "cut")]
        pool.ask()
        assert ("--enable-prompt-token-ids" in str(pool.router.status()["findings"])) == is_found


def test_more_streams_go_on_than_the_retry_budget_has(today: Testbed) -> None:
    pool = Pool(today).start()
    pool.deaths, pool.together = [(5, "cut")] * 16, threading.Barrier(16)
    with ThreadPoolExecutor(16) as clients:
        assert {summary(events)[0] for events in clients.map(lambda user: pool.ask(user=str(user)), range(16))} == {ANSWER}


def test_split_stream_goes_on_as_a_whole_request(today: Testbed) -> None:
    pool = Pool(today, 3, ("prefill", "decode", "decode"))
    # The decode engines have so much to do that the router splits requests.
    for engine, running in zip(pool.engines, (0, 60, 60), strict=True):
        engine.routes["/metrics"] = vllm_metrics(running, running // 3)
    pool.start()
    wait_until("requests are split", lambda: pool.router.explain(body(CHAT, PROMPT * 500))["decode"])
    pool.deaths = [(5, "killed")]
    assert summary(pool.ask(messages=[{"role": "user", "content": PROMPT * 500}]))[0] == ANSWER
    prefill, decode, rest = (asked for _, asked in pool.requests)
    assert "return_token_ids" not in prefill and decode["kv_transfer_params"] == {"do_remote_prefill": True}
    assert rest["kv_transfer_params"] == {"prompt_token_ids": encode(PROMPT + ANSWER[:4])}


def test_what_cannot_go_on_ends_with_an_error_and_a_reason(today: Testbed) -> None:
    pool = Pool(today, 3).start()
    cases: list[tuple[str, str, dict[str, Any]]] = [
        ("structured", "", {"response_format": {"type": "json_object"}}),
        ("sampling", "", {"seed": 1}),
        ("prompt", "", {"messages": [{"role": "user", "content": [{"type": "text", "text": PROMPT}, {"type": "image_url"}]}]}),
        ("ids_ignored", "ignores ids", {}),
        ("text_differs", "leaks", {}),
    ]
    for reason, pool.flaw, more in cases:
        pool.deaths = [(5, "cut")]
        assert summary(pool.ask(**more)) == (ANSWER[:4], ["upstream_cut"]), reason
    pool.flaw, pool.deaths = "", [(5, "error")]
    assert summary(pool.ask(n=2)) == (ANSWER[:4], [500, "[DONE]"])
    pool.deaths = [(5, "cut"), (3, "error")]
    assert summary(pool.ask()) == (ANSWER[:6], ["upstream_cut"])
    pool.deaths = [(5, "cut")]
    assert pool.ask(MESSAGES)[-1]["type"] == "error"
    assert pool.counted() == dict.fromkeys([*(case[0] for case in cases), "several", "failed_again", "api"], 1)


@pytest.mark.parametrize("other", ["variant", "sglang"])
def test_only_an_equal_engine_continues(today: Testbed, other: str) -> None:
    pool = Pool(today, policy="round-robin")
    if other == "sglang":
        pool.engines[1].owner = "sglang"
    else:
        pool.engines[0].routes["/tokenize"] = lambda _: Reply(200, {"tokens": [1]})
        pool.engines[1].routes["/tokenize"] = lambda _: Reply(200, {"tokens": [2]})
    pool.start()
    today.eventually("two variants", 0, lambda: other == "sglang" or "mixed_tokens" in str(pool.router.status()["findings"]))

    def finds_no_engine() -> bool:
        pool.deaths = [(5, "error")]
        assert summary(pool.ask(user=str(len(pool.requests)))) == (ANSWER[:4], [500, "[DONE]"])
        return "no_engine" in pool.counted()

    # The router loads its tokenizer again if the engines have other ids. Meanwhile, the reason is `no_tokenizer`.
    wait_until("a stream finds no equal engine", finds_no_engine)
    assert all("return_token_ids" not in asked for engine, asked in pool.requests if engine.owner == "sglang")


def test_request_that_kills_two_engines_reaches_no_third(today: Testbed) -> None:
    pool = Pool(today, 3).start()
    pool.deaths = [(0, "killed"), (5, "killed")]
    assert summary(pool.ask()) == (ANSWER[:4], ["upstream_cut"])
    assert len(pool.requests) == 2 and pool.counted() == {"attempts": 1}


@pytest.mark.parametrize(
    ("settings", "reasons"),
    [
        ({"continue_streams": False}, {}),
        ({"tokenizer": ""}, {"no_tokenizer": 1}),
        ({"max_body_bytes": 2_000, "body_memory_bytes": 2_000}, {"memory": 1}),
    ],
)
def test_engines_are_only_asked_for_ids_that_can_be_used(today: Testbed, settings: dict[str, Any], reasons: dict[str, int]) -> None:
    pool = Pool(today, **settings).start()
    pool.deaths = [(5, "cut")]
    assert summary(pool.ask()) == (ANSWER[:4], ["upstream_cut"])
    assert pool.counted() == reasons and ["return_token_ids" in asked for _, asked in pool.requests] == [False]
