"""Tests that an agent learns what a real vLLM engine had cached before the agent started.

The engine can replay only its last event batches. Conversations over three long system prompts run first without Cairn, then through a
router. After 45 such requests, the router must predict at least 95 % of the cached tokens that the engine reports, and at
most 1 % more.
"""

import pytest
from events import Events
from load import tokens
from processes import MODEL, Cluster, Engine, call_json, metric, wait_until

SYSTEM, CONVERSATIONS, LONGEST = 1_024, 9, 3_000
WARM_UP, LEARNING, MEASURED = 27, 45, 45
BUFFER_STEPS = 4  # event batches that the engine can replay


class Conversations:
    def __init__(self):
        self.all = [tokens(n % 3, SYSTEM) for n in range(CONVERSATIONS)]
        self.turns = 0

    def send(self, url, count, events=None):
        """Sends `count` turns, each after the router has applied the `events` of the last one. Returns the number of cached tokens that the engine reported."""
        cached = 0
        for _ in range(count):
            self.turns += 1
            at = self.turns % CONVERSATIONS
            prompt = self.all[at] if len(self.all[at]) < LONGEST else tokens(at % 3, SYSTEM)
            prompt = prompt + tokens(1_000 + self.turns, 60 + self.turns % 50)
            body = {"model": MODEL, "prompt": prompt, "max_tokens": 40, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
            response = call_json(url + "/v1/completions", body)
            cached += (response["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0
            self.all[at] = prompt + response["choices"][0]["token_ids"]
            if events:
                events.settle()
        return cached


@pytest.mark.soak
def test_late_agent_learns_cached_blocks(start, tmp_path):
    engine = start(Engine("engine", tmp_path, buffer_steps=BUFFER_STEPS, one_layer=True)).wait()
    conversations = Conversations()
    conversations.send(engine.url, WARM_UP)
    cluster = start(Cluster([engine], index=1, routers=1, loses_events=True)).wait()
    router, events = cluster.router_urls[0], start(Events(cluster))
    wait_until("the router to know that events are missing", lambda: call_json(router + "/cairn/status")["workers"][0]["claim"] == "gap")
    conversations.send(router, LEARNING, events)
    before = metric(router, "cairn_router_predicted_tokens_total")
    cached = conversations.send(router, MEASURED, events)
    predicted = metric(router, "cairn_router_predicted_tokens_total") - before
    assert 0.95 * cached <= predicted <= 1.01 * cached
    assert cached >= MEASURED * SYSTEM * 0.9
