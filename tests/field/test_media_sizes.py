"""Routers learn the sizes of images, audio and video from the usage of responses."""

import json
import random
from typing import Any

import pytest
from client import post
from mock_engine import MockEngine, Reply, Request, events, sglang
from testbed import Router
from testkit import ROOT, wait_until

CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"
TOKENIZER = {"tokenizer": str(ROOT / "crates" / "tokens" / "assets"), "tokenize_budget_ms": 5_000}
ASSUMED = 512
# The tokens by which the text and the chat template may change an estimate.
TEXT = 40
Json = dict[str, Any]


class Processor:
    """Makes an engine count the tokens in the `sizes` of the media that a body names, and one for every four other characters."""

    def __init__(self, engine: MockEngine) -> None:
        self.engine = engine
        self.sizes: dict[str, int] = {}
        self.wrong_count: object = None
        self.rng = random.Random(1)
        engine.routes |= dict.fromkeys((CHAT, MESSAGES, RESPONSES), self.answer)

    def item(self, tokens: int) -> str:
        """The data or the name of a new item."""
        name = self.rng.randbytes(12).hex()
        self.sizes[name] = tokens
        return name

    def answer(self, request: Request) -> Reply:
        body, raw = request.json(), request.body.decode()
        tokens: Any = 10 + raw.count("word") + sum(size for name, size in self.sizes.items() if name in raw)
        tokens = tokens if self.wrong_count is None else self.wrong_count
        if request.path == MESSAGES:
            return Reply(200, {"usage": {"input_tokens": tokens - 100, "cache_read_input_tokens": 100, "output_tokens": 1}})
        if request.path == RESPONSES:
            return Reply(200, {"usage": {"input_tokens": tokens, "output_tokens": 1}})
        usage = {"prompt_tokens": tokens, "completion_tokens": 1}
        if not body.get("stream"):
            return Reply(200, {"choices": [{"index": 0, "message": {"content": "a"}, "finish_reason": "stop"}], "usage": usage})
        last = [{"choices": [], "usage": usage}] if body.get("stream_options", {}).get("include_usage") else []
        return events({"choices": [{"index": 0, "delta": {"content": "a"}, "finish_reason": "stop"}]}, *last)


def image(data: str) -> Json:
    return {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}}


def linked(kind: str, name: str) -> Json:
    return {"type": kind, kind: {"url": f"http://media.invalid/{name}"}}


def chat(*parts: Json, path: str = CHAT, **more: object) -> Json:
    return {"model": "m", "max_tokens": 1, "input" if path == RESPONSES else "messages": [{"role": "user", "content": parts}], **more}


def send(router: Router, body: Json, path: str = CHAT, key: str = "") -> int:
    """Returns the predicted hit."""
    response = post(router.url + path, body, {"x-cairn-debug": "1", "x-api-key": key})
    assert response.status == 200
    return int(response.headers["x-cairn-overlap"])


def estimate(router: Router, body: Json, path: str = CHAT, key: str = "") -> int:
    return int(post(f"{router.url}/cairn/explain?endpoint={path.split('/')[2]}", body, {"x-api-key": key}).json()["tokens"])


def near(tokens: int) -> object:
    return pytest.approx(tokens, abs=TEXT)


@pytest.mark.parametrize("has_tokenizer", [True, False], ids=["tokenizer", "no tokenizer"])
@pytest.mark.parametrize("family", [MockEngine, sglang], ids=["vllm", "sglang"])
def test_each_kind_of_part_gets_its_size(today, family, has_tokenizer):
    processor = Processor(family())
    router = today.router([processor.engine], **(TOKENIZER if has_tokenizer else {}))
    wait_until("the router has a tokenizer", lambda: not has_tokenizer or router.status()["pools"][0]["tokenizer_loaded"])
    kinds = [
        (CHAT, image, {}),
        (CHAT, image, {"stream": True}),
        (CHAT, image, {"n": 2}),
        (CHAT, lambda name: linked("image_url", name), {}),
        (CHAT, lambda name: linked("video_url", name), {}),
        (CHAT, lambda name: linked("audio_url", name), {}),
        (CHAT, lambda data: {"type": "input_audio", "input_audio": {"data": data, "format": "wav"}}, {}),
        (MESSAGES, lambda data: {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}}, {}),
        (MESSAGES, lambda name: {"type": "image", "source": {"type": "url", "url": f"http://media.invalid/{name}"}}, {}),
        (RESPONSES, lambda data: {"type": "input_image", "image_url": f"data:image/png;base64,{data}", "detail": "auto"}, {}),
    ]
    for number, (path, part, more) in enumerate(kinds):
        size = 2_000 + 2_500 * number
        body = chat(part(processor.item(size)), path=path, **more)
        send(router, body, path)
        assert estimate(router, body, path) == near(size), (path, json.dumps(body))
        body["input" if path == RESPONSES else "messages"] += [{"role": role, "content": "word"} for role in ("assistant", "user")]
        assert send(router, body, path) == near(size), (path, json.dumps(body))


def test_new_items_share_the_usage_and_unseen_ones_get_a_mean(today):
    processor = Processor(MockEngine())
    router = today.router([processor.engine])
    known, first, second = (image(processor.item(size)) for size in (3_000, 1_000, 1_400))
    assert estimate(router, chat(known)) == near(ASSUMED)
    send(router, chat(known))
    assert estimate(router, chat(first, second)) == near(6_000)
    assert estimate(router, chat(linked("audio_url", "unseen"))) == near(ASSUMED)
    send(router, chat(known, first, second))
    assert [estimate(router, chat(part)) for part in (known, first, second)] == [near(3_000), near(1_200), near(1_200)]


def test_size_follows_the_name_the_content_and_the_options(today):
    processor = Processor(MockEngine())
    router = today.router([processor.engine])
    name, camera = processor.item(5_000), processor.item(1_000)
    for part in (image("AAAA") | {"uuid": name}, linked("image_url", camera)):
        send(router, chat(part))
    assert send(router, chat({"type": "image_url", "image_url": None, "uuid": name})) == near(5_000)
    processor.sizes[camera] = 8_000
    send(router, chat(linked("image_url", camera)))
    processor.sizes[camera] = 300
    send(router, chat(linked("image_url", camera), mm_processor_kwargs={"max_pixels": 200_000}))
    send(router, chat(linked("image_url", camera), truncate_prompt_tokens=300))
    assert estimate(router, chat(linked("image_url", camera))) == near(8_000)


def test_wrong_counts_fail_no_request_and_do_not_last(today):
    processor = Processor(MockEngine())
    router = today.router([processor.engine])
    body = chat(image(processor.item(3_000)))
    send(router, body)
    for processor.wrong_count in (0, -5, 32_769, 2**32 + 9, 2**64 - 1, 10**30, 0.5, "many"):
        send(router, body)
        assert estimate(router, body) == near(3_000), processor.wrong_count
    for wrong in (1, 32_768):
        for processor.wrong_count in (wrong, None):
            send(router, body)
        assert estimate(router, body) == near(3_000), wrong


def test_other_router_knows_the_size_and_the_hit(today):
    processor = Processor(MockEngine())
    index = today.index()
    today.agent(index, [{"url": processor.engine.url, "events": "off"}])
    first, second = (today.router_of(index, [processor.engine]) for _ in range(2))
    body = chat(image(processor.item(6_000)))
    send(first, body)
    body["messages"] += [{"role": "assistant", "content": "a"}, {"role": "user", "content": "word" * 500}]
    wait_until("the other router has the size", lambda: estimate(second, body) == near(6_500))
    assert send(second, body) == near(6_000)
    late = today.router_of(index, [processor.engine])
    send(late, body)
    assert send(late, body) == near(6_500)


def test_tenant_changes_no_size_of_another(today):
    processor = Processor(MockEngine())
    a, b = "a1" * 16, "b2" * 16
    for name in (a, b):
        (today.folder / name).write_text(name)
    router = today.router([processor.engine], tenant=[{"name": name, "api_key_file": str(today.folder / name)} for name in (a, b)])
    name = processor.item(1_000)
    bodies = [chat(linked("image_url", name)), chat(image(name) | {"uuid": "logo"})]
    for key, processor.sizes[name] in ((a, 1_000), (b, 30_000)):
        for body in bodies:
            send(router, body, key=key)
    assert [estimate(router, body, key=a) for body in (*bodies, chat(image("unseen")))] == [near(1_000)] * 3
    assert estimate(router, bodies[0], key=b) == near(30_000)


def test_guessed_size_rejects_no_request(today):
    processor = Processor(MockEngine())
    router = today.router([processor.engine], queue={"deadline_ms": 500})
    large, small = (chat(image(processor.item(tokens))) for tokens in (30_000, 100))
    send(router, large)
    # At the default speeds, 8,000 tokens take longer than the deadline.
    assert estimate(router, small) > 8_000
    as_long = {"model": "m", "max_tokens": 1, "prompt": [7] * 8_000}
    assert post(f"{router.url}/v1/completions", as_long).status == 429
    long_words = chat({"type": "text", "text": "word in a token " * 2_500})
    assert [post(router.url + CHAT, body).status for body in (small, large, long_words)] == [200] * 3


def test_dense_text_does_not_enlarge_an_image(today):
    processor = Processor(MockEngine())
    router = today.router([processor.engine])
    shown = image(processor.item(256))
    send(router, chat(shown))
    processor.wrong_count = 30_256
    send(router, chat(shown, {"type": "text", "text": "1234," * 6_100}))
    assert estimate(router, chat(shown)) == near(256)


def test_media_are_disaggregated_like_text_of_their_size(today):
    prefill, decode = Processor(MockEngine()), Processor(MockEngine())
    router = today.router([prefill.engine, decode.engine], roles=["prefill", "decode"])
    sizes = {"image_url": 16, "video_url": 8_000}
    for kind, size in sizes.items():
        # A request with several choices goes to the decode engine alone.
        send(router, chat(linked(kind, decode.item(size)), n=2))
    for kind, size in sizes.items():
        of_item, of_text = (router.explain(chat(part)) for part in (linked(kind, "unseen"), {"type": "text", "text": "word" * size}))
        assert of_item["decode"] == of_text["decode"]
        assert of_item["predicted"]["ttft_ms"] == pytest.approx(of_text["predicted"]["ttft_ms"], rel=0.05)
