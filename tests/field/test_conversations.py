"""Later turns of a conversation stay on their engine, whatever the router knows of their token ids."""

import itertools
import json
import os.path
import random
import time

import pytest
from client import post
from mock_engine import MockEngine, Reply, Request, sglang
from testkit import ROOT, wait_until

CHAT, MESSAGES, RESPONSES = "/v1/chat/completions", "/v1/messages", "/v1/responses"
TOKENIZER = str(ROOT / "crates" / "tokens" / "assets")
CONVERSATIONS, TURNS = 10, 4
FIRST_SYSTEM_ONLY = (
    "{% for m in messages %}{% if m.role == 'system' and not loop.first %}{{ raise_exception('too late') }}{% endif %}"
    "{{ m.role }}: {{ m.content }}\n{% endfor %}"
)


class CachingEngine(MockEngine):
    """Accepts any conversation, and reports a token for every four characters that it has seen before."""

    def __init__(self, counts_prompts=False):
        super().__init__("m", routes=dict.fromkeys((CHAT, MESSAGES, RESPONSES), self.answer))
        self.prompts = [""]
        self.counts_prompts = counts_prompts

    def answer(self, request: Request) -> Reply:
        prompt = json.dumps(request.json().get("messages") or request.json()["input"])
        cached = max(len(os.path.commonprefix([prompt, seen])) for seen in self.prompts) // 64 * 16
        self.prompts.append(prompt)
        usage = {"prompt_tokens": len(prompt) // 4 * self.counts_prompts, "prompt_tokens_details": {"cached_tokens": cached}}
        return Reply(200, {"engine": self.url, "usage": usage})


def words(rng, count):
    return " ".join(rng.choice(["the", "cache", "of", "an", "engine", "holds", "every", "block", "that", "fits"]) for _ in range(count))


def text(rng, _turn):
    return [{"role": "user", "content": words(rng, 400)}]


def image_first(rng, turn):
    image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{rng.randbytes(600).hex()}"}}
    return [{"role": "user", "content": [image, {"type": "text", "text": words(rng, 400)}]}] if turn == 0 else text(rng, turn)


def screenshots(rng, turn):
    image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": rng.randbytes(600).hex()}}
    return [{"role": "user", "content": [{"type": "text", "text": words(rng, 50)}, image]}] if turn else text(rng, turn)


def output_lists(rng, turn):
    call = {"type": "function_call", "call_id": f"c{turn}", "name": "f", "arguments": "{}"}
    output = {"type": "function_call_output", "call_id": f"c{turn}", "output": [{"type": "input_text", "text": words(rng, 200)}]}
    return [call, output] if turn else text(rng, turn)


def future_type(rng, turn):
    return [{"role": "user", "content": [{"type": "hologram", "hologram": words(rng, 20)}]}] if turn else text(rng, turn)


@pytest.mark.parametrize(
    ("tokenizer", "cases"),
    [
        ("right", [(CHAT, image_first), (MESSAGES, screenshots), (RESPONSES, output_lists), (CHAT, future_type), (MESSAGES, future_type)]),
        ("wrong", [(CHAT, text), (MESSAGES, screenshots)]),
        ("none", [(CHAT, text), (CHAT, image_first), (MESSAGES, screenshots), (RESPONSES, future_type)]),
    ],
    ids=["right", "wrong", "none"],
)
def test_later_turns_stay_on_their_engine_through_two_routers(today, tokenizer, cases):
    engines = [CachingEngine(counts_prompts=tokenizer == "wrong") for _ in range(4)]
    index = today.index()
    today.agent(index, [{"url": engine.url, "events": "off"} for engine in engines])
    settings = {} if tokenizer == "none" else {"tokenizer": TOKENIZER, "tokenize_budget_ms": 5_000}
    routers = [today.router_of(index, engines, **settings) for _ in range(2)]
    wait_until("the routers have a tokenizer", lambda: not settings or all(r.status()["pools"][0]["tokenizer_loaded"] for r in routers))
    rng, stayed, first_engines = random.Random(1), {}, set()
    # Each router learns from a response of its own that its ids are wrong.
    for router, path in itertools.product(routers, (CHAT, MESSAGES) if tokenizer == "wrong" else ()):
        post(router.url + path, {"model": "m", "max_tokens": 1, "messages": text(rng, 0)})
    for path, next_turn in cases:
        histories: list[list[object]] = [[] for _ in range(CONVERSATIONS)]
        served: list[list[str]] = [[] for _ in histories]
        for turn in range(TURNS):
            for history, engines_so_far in zip(histories, served, strict=True):
                history += next_turn(rng, turn)
                body = {"model": "m", "max_tokens": 1, "input" if path == RESPONSES else "messages": history}
                engines_so_far.append(post(routers[turn % 2].url + path, body).json()["engine"])
                history.append({"role": "assistant", "content": words(rng, 20)})
            wait_for_other_router(routers[turn % 2], routers[1 - turn % 2], rng)
        first_engines.update(each[0] for each in served)
        stayed[f"{path} {next_turn.__name__}"] = sum(each[turn] == each[turn - 1] for each in served for turn in range(1, TURNS))
    print(stayed)
    assert len(first_engines) > 1
    assert min(stayed.values()) >= 0.95 * CONVERSATIONS * (TURNS - 1), stayed
    if tokenizer == "wrong":
        pool = routers[0].status()["pools"][0]
        assert pool["tokens_differ"] == ["chats", "/v1/messages"]
        assert "responses show that its token ids differ" in pool["tokenizer"]


def wait_for_other_router(sender, other, rng):
    """Sends one more conversation, and waits until the other router knows that it has ended, and so all before it."""
    body = {"model": "m", "messages": image_first(rng, 0)}
    post(sender.url + CHAT, body)

    def has_ended():
        # The start can arrive a frame before the end. Meanwhile, the engine seems busy for longer than a short hit saves.
        candidates = other.explain(body)["candidates"]
        return len({c["new_tokens"] for c in candidates}) > 1 and not any(c["in_flight"] for c in candidates)

    wait_until("the other router knows that the conversation has ended", has_ended)


def notes_kept(today, **settings):
    """How many later turns return to their engine, if each turn adds a system message. These engines leave it in place, whatever the
    template. Routers imitate no such engine."""
    engines = [CachingEngine(counts_prompts=True) for _ in range(4)]
    router = today.router(engines, tokenize_budget_ms=5_000, **settings)
    wait_until("the router has a tokenizer", lambda: not settings or router.status()["pools"][0]["tokenizer_loaded"])
    rng, stayed = random.Random(1), 0
    for conversation in range(1 + CONVERSATIONS):
        history, served = text(rng, 0), []
        for _ in range(TURNS):
            history.append({"role": "system", "content": words(rng, 20)})
            served.append(post(router.url + MESSAGES, {"model": "m", "max_tokens": 1, "messages": history}).json()["engine"])
            history += [{"role": "assistant", "content": "yes"}, {"role": "user", "content": words(rng, 20)}]
        # The first conversation shows that the ids are wrong.
        stayed += sum(one == other for one, other in itertools.pairwise(served)) if conversation else 0
    return stayed


def test_wrong_ids_route_no_worse_than_no_ids(today, tmp_path):
    template = tmp_path / "chat.jinja"
    template.write_text(FIRST_SYSTEM_ONLY)
    with_wrong_ids = notes_kept(today, tokenizer=TOKENIZER, pool=[{"name": "m", "chat_template": str(template)}])
    assert with_wrong_ids == notes_kept(today) == CONVERSATIONS * (TURNS - 1)


def test_doubted_ids_still_find_blocks_in_the_index(today):
    """One odd response must not cost the running conversations their engines."""
    holder = today.engine()
    odd = MockEngine("m", routes={MESSAGES: lambda _: Reply(200, {"usage": {"input_tokens": 1}})})
    odd.routes["/tokenize"] = lambda request: Reply(200, post(f"{holder.url}/tokenize", request.json()).json())
    router = today.cluster([holder, odd], [{}, {"events": "off"}], policy="round-robin", tokenize_budget_ms=5_000)
    wait_until("the router has a tokenizer", lambda: router.status()["pools"][0]["tokenizer_loaded"])
    rng = random.Random(1)
    body = {"model": "m", "max_tokens": 1, "messages": text(rng, 0)}
    assert post(holder.url + CHAT, body).status == 200

    def is_found_by_doubted_ids():
        post(router.url + MESSAGES, {**body, "messages": text(rng, 0)})
        decision = router.explain(body, "endpoint=messages")
        return decision["key_source"] == "text" and min(each["new_tokens"] for each in decision["candidates"]) < 100

    wait_until("the hit", is_found_by_doubted_ids)


@pytest.mark.parametrize(("info", "is_attached"), [({}, False), ({"supports_inline_system": False}, True)], ids=["0.5.23", "1.0.1"])
def test_later_system_message_follows_sglangs_release(today, tmp_path, info, is_attached):
    template = tmp_path / "chat.jinja"
    template.write_text(FIRST_SYSTEM_ONLY)
    pool = {"name": "m", "chat_template": str(template)}
    router = today.router([sglang(**info)], tokenizer=TOKENIZER, tokenize_budget_ms=5_000, pool=[pool])
    user, note = {"role": "user", "content": "Hello"}, {"role": "system", "content": "Be brief."}
    rendered = [{"role": "user", "content": "Hello\n\n<system>Be brief.</system>"}] if is_attached else [note, user]

    def ids(messages, endpoint):
        return router.explain({"model": "m", "messages": messages}, f"token_ids=true&endpoint={endpoint}")["token_ids"]

    wait_until("equal ids", lambda: ids([user, note], "messages") == ids(rendered, "chat") != [])


def test_ids_are_compared_again_when_sglang_reports_its_release(today):
    simulated, info = today.engine(events={"event_format": "sglang-1.0.1"}), {}
    routes = {
        "/server_info": lambda _: Reply(200, dict(info)),
        "/tokenize": lambda request: Reply(200, post(simulated.url + "/tokenize", request.json()).json()),
    }
    router = today.router([MockEngine(owner="sglang", routes=routes)], tokenizer=TOKENIZER)

    def differing():
        return router.status()["pools"][0]["tokens_differ"]

    wait_until("the older rules fail", lambda: "tools" in differing())
    info["version"] = "1.0.1"
    wait_until("the newer rules hold", lambda: differing() == [] and "match" in router.status()["pools"][0]["tokenizer"])


def test_comparison_ends_in_a_pool_with_two_releases(today):
    engines = [sglang(version=version) for version in ("0.5.23", "1.0.1")]
    for engine in engines:
        engine.routes["/tokenize"] = lambda _: Reply(400, {})
    router = today.router(engines, tokenizer=TOKENIZER)
    wait_until("a comparison has ended", lambda: "not verified" in router.status()["pools"][0]["tokenizer"])

    def is_quiet():
        """For longer than the pause between two comparisons. Only their samples have documents."""
        before = [len(engine.seen) for engine in engines]
        time.sleep(7)
        return not any(b"documents" in each.body for engine, old in zip(engines, before, strict=True) for each in engine.seen[old:])

    # The first comparison may have preceded an engine's report of its release.
    assert is_quiet() or is_quiet() or is_quiet()


@pytest.mark.parametrize("header", ["x-session-id", "x-claude-code-session-id", "x-dynamo-session-id", "x-thread"])
def test_session_policy_reads_the_headers_of_agents(today, header):
    router = today.router([CachingEngine() for _ in range(4)], policy="session", session_header="X-Thread")
    rng = random.Random(1)
    served = [
        {post(router.url + CHAT, {"model": "m", "messages": text(rng, 0)}, {header: f"s{session}"}).json()["engine"] for _ in range(3)}
        for session in range(12)
    ]
    assert all(len(each) == 1 for each in served)
    assert len(set.union(*served)) > 1


def test_engines_take_turns_at_rendering_and_a_failure_costs_one_request(today):
    def render(request: Request) -> Reply:
        return Reply(503) if b"fails" in request.body else Reply(200, {"token_ids": [1, 2, 3]})

    engines = [MockEngine("m", routes={f"{MESSAGES}/render": render, f"{RESPONSES}/render": render}) for _ in range(2)]
    router = today.router(engines, tokenize_budget_ms=5_000)
    for endpoint, name in (("messages", "messages"), ("responses", "input")):
        for content, ids in (("fails", []), ("a", [[1, 2, 3]]), ("b", [[1, 2, 3]]), ("c", [[1, 2, 3]])):
            body = {"model": "m", name: [{"role": "user", "content": content}]}
            assert router.explain(body, f"token_ids=true&endpoint={endpoint}")["token_ids"] == ids
    assert [sum(request.path.endswith("/render") for request in engine.seen) for engine in engines] == [4, 4]


def test_unpredicted_hits_reveal_wrong_ids_of_the_right_length(today):
    engine = MockEngine("m")
    router = today.router([engine], tokenizer=TOKENIZER, tokenize_budget_ms=5_000)
    wait_until("the router has a tokenizer", lambda: "not verified" in router.status()["pools"][0]["tokenizer"])
    # The router remembers for a while that `/tokenize` and the route for chats are missing, but it hasn't tried this one.
    body = {"model": "m", "messages": text(random.Random(1), 0)}
    own = router.explain(body, "token_ids=true&endpoint=messages")["token_ids"][0]
    engine.routes[f"{MESSAGES}/render"] = lambda _: Reply(200, {"token_ids": own[::-1]})
    engine.routes[MESSAGES] = lambda _: Reply(200, {"usage": {"input_tokens": len(own) - 320, "cache_read_input_tokens": 320}})
    post(router.url + MESSAGES, body)
    wait_until(
        "the router uses the engine's ids", lambda: router.explain(body, "token_ids=true&endpoint=messages")["token_ids"] == [own[::-1]]
    )
    assert router.status()["pools"][0]["tokens_differ"] == ["/v1/messages"]
