"""What an agent knows of an engine's cache after lost events and restarts, and the token ids of chats."""

import time

from client import post
from predictions import BLOCK, known, predicted_and_cached, tokens
from testbed import Testbed
from testkit import Port, wait_until


def test_late_agent_learns_what_its_engine_had_cached(bed: Testbed) -> None:
    engine = bed.engine(events={"replay_endpoint": ""})
    systems = [tokens(seed, 900) for seed in range(4)]
    for system in systems:
        engine.complete({"model": "m", "prompt": [*system, *tokens(50, 60)], "max_tokens": 1})
    router = bed.cluster([engine])
    seeds = iter(range(100, 100_000))

    def is_learnt() -> bool:
        """Whether at least 95 % of the reported tokens were predicted in a round of new questions."""
        pairs = [predicted_and_cached(router, system + tokens(next(seeds), 60)) for system in systems for _ in range(2)]
        predicted, cached = map(sum, zip(*pairs, strict=True))
        assert cached > 8 * 800, f"the engine reused only {cached} tokens"
        return bool(predicted >= 0.95 * cached)

    bed.eventually("the cached system prompts are predicted", 20, is_learnt, pause=0.3)


def test_restart_without_replay_keeps_what_is_cached_since(bed: Testbed) -> None:
    port = Port()
    engine = bed.engine(events={"endpoint": f"tcp://{port}", "replay_endpoint": ""})
    index = bed.index()
    # The agent reads the engine's start time rarely, so the event socket shows the restart first.
    bed.agent(index, [{"url": engine.url}], poll={"load_interval_ms": POLL_MS})
    router = bed.router_of(index, [engine])

    def known_prompt() -> list[int] | None:
        """The last of some new prompts, or an earlier one whose events arrived late."""
        prompts.append(tokens(next(seeds), 10 * BLOCK + 1))
        engine.complete({"model": "m", "prompt": prompts[-1], "max_tokens": 1})
        time.sleep(0.2)
        return next((prompt for prompt in prompts[-10:] if known(router, prompt)), None)

    seeds, prompts = iter(range(100_000)), list[list[int]]()
    bed.eventually("the agent follows the engine", 30, known_prompt)
    # By chance, the agent may read the start time right after a restart.
    for _ in range(3):
        prompts.clear()
        engine.control("/sim/restart")
        prompt = bed.eventually("the agent follows the engine after its restart", 30, known_prompt)
        time.sleep(POLL_MS / 1_000 + 1)
        # They are missing for a moment while the agent registers again. Dropped blocks never return.
        bed.eventually("the prompt's blocks are kept", 2, lambda prompt=prompt: known(router, prompt))


def test_full_cache_hits_are_no_sign_of_lost_events(bed: Testbed) -> None:
    engine = bed.engine()
    index = bed.index()
    bed.agent(index, [{"url": engine.url}])
    wait_until("the engine is followed", lambda: any(worker["exact"] for worker in bed.workers(index)))
    body = {"model": "m", "prompt": tokens(1, 11 * BLOCK - 1), "max_tokens": 1}
    deadline = time.monotonic() + 14  # longer than any limit of 10 s between events
    while time.monotonic() < deadline:
        engine.complete(body)
        time.sleep(0.03)
    worker = bed.workers(index)[0]
    assert worker["exact"], worker["reason"]


POLL_MS = 4_000
TOOL = {
    "type": "function",
    "function": {"parameters": {"type": "object"}, "name": "weather", "description": "Tells the weather"},
}


def test_token_ids_of_sglang_chats_with_tools_are_exact(bed: Testbed) -> None:
    engine = bed.engine(model="cairn:embedded", events={"event_format": "sglang-0.5.23"})
    router = bed.router([engine], tokenize_budget_ms=5_000)
    wait_until("the router has a tokenizer", lambda: router.status()["pools"][0]["tokenizer"])
    messages = [{"role": "system", "content": "Be brief. " * 30}, {"role": "user", "content": "Will it rain?"}]
    chat = {"model": "cairn:embedded", "messages": messages, "tools": [TOOL]}
    response = post(f"{engine.url}/v1/chat/completions", {**chat, "max_tokens": 1, "return_token_ids": True}).json()
    engines, ids = response["prompt_token_ids"], router.explain(chat, "token_ids=true")["token_ids"][0]
    assert ids == engines, f"{len(ids)} tokens, {len(engines)} in the engine"
