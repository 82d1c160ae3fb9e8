"""Events of CPU caches that differ from those of the GPU."""

from collections.abc import Callable, Mapping
from itertools import count, product

import pytest
from event_socket import EventSocket, stored
from mock_engine import MockEngine, vllm_metrics
from predictions import BLOCK, known, tokens
from testbed import Testbed
from testkit import wait_until

Event = Mapping[str, object]
Credit = Callable[[list[int], list[Event]], int]
NAMES = count(1)


@pytest.fixture
def credit(today: Testbed) -> Credit:
    """Publishes events, and returns the tokens of a prompt that the router then expects in the CPU cache."""
    socket = EventSocket()

    def after(prompt: list[int], events: list[Event]) -> int:
        name = next(NAMES)
        last = tokens(name, BLOCK + 1)
        socket.publish(*events, stored([name], None, last[:BLOCK], BLOCK))
        wait_until("the events are in the index", lambda: known(router, last))
        return int(router.explain({"model": "m", "prompt": prompt})["candidates"][0]["cpu_tokens"])

    router = today.cluster([MockEngine("m", routes={"/metrics": vllm_metrics()})], [{"events": {"endpoint": socket.endpoint}}])
    wait_until("the agent subscribes", socket.has_subscriber)
    after([1], [])
    return after


@pytest.mark.parametrize("size", [64, 256])
def test_lmcache_chunk_may_end_with_the_next_token(credit: Credit, size: int) -> None:
    for surplus, chunks in [(0, 2), (1, 2), (2, 0)]:
        first, second = next(NAMES), next(NAMES)
        prompt = tokens(first, 2 * size + 5)
        events = [stored([first], None, prompt[: size + surplus], size), stored([second], first, prompt[size : 2 * size], size)]
        assert credit(prompt, [event | {"medium": "cpu"} for event in events]) == chunks * size, surplus


def test_one_removal_ends_a_page_that_hicache_repeated(credit: Credit) -> None:
    """vLLM's CPU tier removes each copy. An agent that has started late learns the place of a page only from a later event."""
    for (medium, left), is_placed_later in product([("CPU_PINNED", 0), ("CPU", 2 * BLOCK)], [False, True]):
        names = [next(NAMES), next(NAMES)]
        prompt = tokens(names[0], 2 * BLOCK + 5)
        pages, removal = stored(names, None, prompt[: 2 * BLOCK], BLOCK), {"type": "BlockRemoved", "block_hashes": names}
        on_gpu: list[Event] = [pages, removal]
        on_host: list[Event] = [event | {"medium": medium} for event in (pages, pages, pages, removal)]
        assert credit(prompt, on_host + on_gpu if is_placed_later else on_gpu + on_host) == left, (medium, is_placed_later)
