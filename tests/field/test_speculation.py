"""Predictions for engines that reuse less than the longest cached prefix, or describe their cache in another way."""

from collections.abc import Callable

from event_socket import EventSocket, stored
from mock_engine import sglang
from predictions import BLOCK, known, predicted_and_cached_in_turn, tokens
from testbed import Router, Testbed
from testkit import wait_until


def test_token_pairs_of_sglang_with_eagle_are_understood(bed: Testbed) -> None:
    events = EventSocket()
    router = bed.cluster([sglang(kv_events_config={"publisher": "zmq", "endpoint": events.endpoint})])
    prompt = tokens(1, 10 * BLOCK + 1)
    pairs = [list(pair) for pair in zip(prompt, prompt[1:], strict=False)]
    wait_until("the agent follows the engine", events.has_subscriber)
    events.publish(stored(range(1, 11), None, pairs, BLOCK))
    bed.eventually("the blocks are known", 10, lambda: known(router, prompt) >= 9 * BLOCK, pause=0.2)


def test_text_before_an_image_of_sglang_is_known(today: Testbed) -> None:
    events = EventSocket()
    router = today.cluster([sglang(kv_events_config={"publisher": "zmq", "endpoint": events.endpoint})])
    prompt = tokens(1, 10 * BLOCK)
    # The low 32 bits of these placeholders are the prompt's own tokens.
    image = [(1 << 61) + token for token in prompt[4 * BLOCK : 6 * BLOCK]]
    wait_until("the agent follows the engine", events.has_subscriber)
    events.publish(stored(range(1, 11), None, prompt[: 4 * BLOCK] + image + prompt[6 * BLOCK :], BLOCK))
    assert wait_until("the blocks are known", lambda: known(router, prompt)) == 4 * BLOCK


def test_attention_ranks_of_sglang_are_workers(bed: Testbed) -> None:
    engine = sglang(dp_size=1, attn_dp_size=8, kv_events={"publisher": "zmq", "block_size": BLOCK, "dp_size": 8})
    index = bed.index()
    bed.agent(index, [{"url": engine.url, "events": "off"}])
    bed.eventually("eight workers", 12, lambda: len(bed.workers(index)) == 8, pause=0.5)


def questions(number: int, count: int) -> list[list[int]]:
    """Prompts with a shared prefix that is new in every round."""
    return [tokens(number, 40 * BLOCK) + tokens(10_000 + 10 * number + turn, 100) for turn in range(count)]


def check_predictions(bed: Testbed, router: Router, prompts_of: Callable[[int], list[list[int]]]) -> None:
    """The router must soon predict every cached token of a round of prompts, and no others."""
    rounds = iter(range(1_000))

    def is_right() -> bool:
        results = predicted_and_cached_in_turn(router, prompts_of(next(rounds)))
        print(results)
        return all(predicted == cached for predicted, cached in results) and any(cached for _, cached in results)

    bed.eventually("predicted and cached tokens are equal", 20, is_right)


def test_last_cached_block_of_vllm_with_eagle_is_not_promised(bed: Testbed) -> None:
    router = bed.cluster([bed.engine(cache={"eagle": True})])
    check_predictions(bed, router, lambda number: questions(number, 4))


def test_sliding_window_layers_limit_what_is_promised(bed: Testbed) -> None:
    # The engine reuses a prefix only once a second prompt has shown where it ends.
    router = bed.cluster([bed.engine(cache={"sliding_window": 128})])
    check_predictions(bed, router, lambda number: questions(number, 3))


def test_offloaded_chunks_count_only_as_a_whole(bed: Testbed) -> None:
    cache = {"gpu_blocks": 65, "cpu_blocks": 4_000, "cpu_chunk_blocks": 4}
    router = bed.cluster([bed.engine(cache=cache, max_model_len=1_024)])

    def prompts(number: int) -> list[list[int]]:
        """A prompt, one that fills the GPU cache, and one with three chunks and a half of the first."""
        first = tokens(number, 400)
        return [first, tokens(20_000 + number, 960), first[: 14 * BLOCK] + tokens(10_000 + number, 100)]

    check_predictions(bed, router, prompts)
