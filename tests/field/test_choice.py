"""Which engine gets a request."""

from client import get
from event_socket import EventSocket, stored
from mock_engine import MockEngine, Reply, Request, answer_after, sglang, vllm_metrics
from predictions import BLOCK, known, tokens
from testbed import Testbed
from testkit import wait_until


def test_engine_with_a_full_cache_gets_few_prompts(bed: Testbed) -> None:
    # A prompt doesn't fit into the last hundredth of the cache.
    loads = vllm_metrics(running=60, usage=0.99, blocks=4_096), vllm_metrics(), vllm_metrics()
    engines = [MockEngine("m", routes={"/metrics": load, "/v1/completions": answer_after(0.2)}) for load in loads]
    router = bed.cluster(engines, [{"events": "off"}] * 3)
    wait_until("the router knows the load", lambda: any(worker["unexplained"] >= 60 for worker in router.status()["workers"]))
    for wave in range(10):
        router.complete_all([{"model": "m", "prompt": tokens(3 * wave + n, 800), "max_tokens": 5} for n in range(3)], 0.002)
    counts = [len(engine.completions()) for engine in engines]
    assert counts[0] <= 3, f"of 30 prompts, the full engine got {counts[0]}"


def test_requests_of_all_priorities_count_as_load(bed: Testbed) -> None:
    # The sample with an empty priority is the total of the others.
    samples = [f'sglang:num_running_reqs{{dp_rank="0",priority="{priority}"}} {n}\n' for priority, n in (("", 43), (0, 40), (1, 3))]
    page = Reply(200, "".join(samples), {"content-type": "text/plain"})
    engine = sglang(dp_size=1)
    engine.routes["/metrics"] = lambda _: page
    router = bed.cluster([engine], [{"events": "off"}])
    wait_until("the router knows the load", lambda: router.status()["workers"][0]["unexplained"] > 0)
    load = router.status()["workers"][0]["unexplained"]
    assert load == 43, f"{load} of 43 requests are counted"


def test_prompt_probabilities_say_nothing_about_the_cache(bed: Testbed) -> None:
    prompt = tokens(1, 200 * BLOCK + 1)

    def complete(request: Request) -> Reply:
        # vLLM computes the whole prompt for its probabilities, whatever it has cached.
        cached = 0 if "prompt_logprobs" in request.json() else len(prompt) - 1
        usage = {
            "prompt_tokens": len(prompt),
            "completion_tokens": 1,
            "prompt_tokens_details": {"cached_tokens": cached},
        }
        return Reply(200, {"choices": [{"text": "x"}], "usage": usage})

    events = EventSocket()
    sources = Reply(200, {"0": {"endpoint": events.endpoint, "replay_endpoint": None, "topic": ""}})
    engine = MockEngine("m", routes={"/v1/completions": complete, "/kv_event_sources": lambda _: sources})
    router = bed.cluster([engine])
    wait_until("the agent follows the engine", events.has_subscriber)
    events.publish(stored(range(1, 201), None, prompt[:-1], BLOCK))
    wait_until("the blocks are known", lambda: known(router, prompt) > 0)
    for _ in range(20):
        router.complete({"model": "m", "prompt": prompt, "max_tokens": 1, "prompt_logprobs": 0})
    new = router.explain({"model": "m", "prompt": prompt})["candidates"][0]["new_tokens"]
    assert new < 100, f"{new} tokens count as new"


def test_burst_of_one_prompt_is_computed_by_few_engines(bed: Testbed) -> None:
    # Slow engines, so that a busy machine can send as fast as the scenario needs.
    engines = [bed.engine(timing={"speed": 0.25}) for _ in range(8)]
    router = bed.cluster(engines)
    body = {"model": "m", "prompt": tokens(1, 8_000), "max_tokens": 50, "stream": True}
    router.complete_all([body] * 100, 0.04)
    computed = [get(f"{engine.url}/sim/state").json()["ranks"][0]["cached_blocks"] > 0 for engine in engines]
    assert sum(computed) <= 4, f"{sum(computed)} of 8 engines computed the prompt"


def test_explained_policy_chooses_like_the_live_one(bed: Testbed) -> None:
    engines = [bed.engine(model="cairn-tiny") for _ in range(4)]
    router = bed.router(engines, allow_policy_header=True)
    wait_until("the router has a tokenizer", lambda: router.status()["pools"][0]["tokenizer"])
    chosen = []
    for number in range(16):
        body = {"model": "cairn-tiny", "prompt": f"Prompt {number}. " * 50, "max_tokens": 1}
        explained = router.explain(body, "policy=prefix")["chosen"]
        live = router.complete(body, {"x-cairn-policy": "prefix", "x-cairn-debug": "1"}).headers["x-cairn-worker"]
        chosen.append((explained, live))
    equal = sum(explained == live for explained, live in chosen)
    assert equal == 16 and len(set(chosen)) > 1, f"{equal} of 16 choices are equal"
