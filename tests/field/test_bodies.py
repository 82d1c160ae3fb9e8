"""Bodies that engines accept are accepted."""

import itertools
import json
import random
from typing import Any

import pytest
from client import connect, exchange, post
from lax_json import VALUES, is_forwarded, random_body, with_own_fields
from mock_engine import MockEngine, Reply
from testbed import Router, Testbed
from testkit import ROOT, wait_until

RANDOM_BODIES = 2_000
MARK = "x-from-client"
PATHS = ["/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/messages", "/v1/embeddings", "/generate"]
PATHS += ["/v1/rerank", "/score", "/tokenize"]
BODIES = (
    b'{"model": "m", "prompt": "hi", "max_tokens": 100.0}',
    b'{"model": "m", "prompt": "hi", "max_tokens": "100"}',
    b'{"model": "m", "prompt": "hi", "stream": "true"}',
    b'{"model": "m", "prompt": "hi", "stream": 1}',
    b'\xef\xbb\xbf{"model": "m", "prompt": "hi"}',
    b'{"model": "m", "prompt_embeds": "AAAA"}',
)


def test_bodies_that_vllm_accepts_are_accepted(bed: Testbed) -> None:
    router = bed.router([MockEngine("m")])
    rejected = [(body, response.status) for body in BODIES if (response := router.complete(body)).status != 200]
    assert not rejected, rejected


def recording_router(today: Testbed) -> tuple[Router, MockEngine]:
    engine = MockEngine("m", routes=dict.fromkeys(PATHS, lambda _: Reply(200, {})))
    return today.router([engine]), engine


def received(engine: MockEngine, path: str) -> Any:
    """The last body for a path, as Python reads it."""
    # The router sends requests of its own to /tokenize.
    of_clients = (request for request in reversed(engine.seen) if request.path != "/tokenize" or request.headers[MARK])
    return json.loads(next(request.body for request in of_clients if request.path == path))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_lax_bodies_lose_only_the_fields_of_the_router(today: Testbed, encoding: str) -> None:
    router, engine = recording_router(today)
    for path, (name, value) in itertools.product(PATHS, VALUES.items()):
        body = with_own_fields(value).encode(encoding, "surrogatepass")
        response = post(router.url + path, body, {MARK: "1"})
        assert response.status == 200, (path, name, str(response))
        got = received(engine, path)
        got.pop("request_id", None)
        assert is_forwarded(body, got), (path, name)


def test_lax_prompts_are_tokenized_and_forwarded(today: Testbed) -> None:
    simulated, engine = today.engine(), MockEngine("m", routes=dict.fromkeys(PATHS, lambda _: Reply(200, {})))
    router = today.router([engine], tokenizer=str(ROOT / "crates/tokens/assets"))
    explainer = today.cluster([simulated], tokenizer=str(ROOT / "crates/tokens/assets"), tokenize_budget_ms=5_000)
    wait_until("the tokenizer", lambda: explainer.explain({"model": "m", "prompt": "a"}, "token_ids=true")["token_ids"])
    for name, value in VALUES.items():
        tools = f'[{{"type":"function","function":{{"name":"f","parameters":{{"properties":{{"a":{{"default":{value}}}}}}}}}}}]'
        text = f'{{"model":"m","messages":[{{"role":"user","content":"cut \\ud83d"}}],"tools":{tools}}}'
        body = text.encode("utf-8", "surrogatepass")
        assert post(f"{router.url}/v1/chat/completions", body).status == 200, name
        assert [request.body for request in engine.seen if request.path == "/v1/chat/completions"][-1] == body, name
        assert explainer.explain(body, "token_ids=true")["token_ids"][0], name


def test_nesting_is_limited_above_what_python_reads(today: Testbed) -> None:
    router, _ = recording_router(today)
    for path, (levels, status) in itertools.product(PATHS, [(65_535, 200), (65_536, 400)]):
        deep = "[" * levels + "]" * levels
        body = f'{{"model":"m","prompt":"a","text":"a","input":{deep},"messages":{deep}}}'
        assert post(router.url + path, body.encode()).status == status, path


def test_form_that_is_also_json_loses_the_fields_of_the_router(today: Testbed) -> None:
    router, engine = recording_router(today)
    form = b"--b \r\ncontent-disposition: form-data; name=model\r\n\r\nm\r\n "
    text = json.dumps({"kv_transfer_params": {}, "x": form.decode("utf-16-le")}, ensure_ascii=False) + " " * 500_000
    assert post(f"{router.url}/score", text.encode("utf-16-le"), {"content-type": "multipart/form-data; boundary=b"}).status == 200
    assert list(received(engine, "/score")) == ["x"]


def test_random_bodies_are_accepted_exactly_if_python_reads_them(today: Testbed) -> None:
    router, engine = recording_router(today)
    chance, connection, accepted = random.Random(1), connect(router.url), 0
    for _ in range(RANDOM_BODIES):
        body = random_body(chance)
        response = exchange(connection, "POST", "/v1/embeddings", body)
        try:
            sent = json.loads(body)
        except ValueError:
            assert response.status == 400, body
            continue
        if sent.get("model") == "m":
            assert response.status == 200 and is_forwarded(body, received(engine, "/v1/embeddings")), body
            accepted += 1
    assert RANDOM_BODIES / 5 < accepted < RANDOM_BODIES * 4 / 5
