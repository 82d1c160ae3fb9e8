"""The memory of index node, agent and router follows the blocks that engines hold, not the changes that they have made.

A router also holds its waiting requests.
"""

import contextlib
import itertools
import json
import socket
import threading
from urllib.parse import urlsplit

import client
import pytest
from event_socket import EventSocket, stored
from measured_role import MeasuredRole
from mock_engine import MockEngine, Reply, vllm_metrics
from roles import Settings
from testkit import cairn_binary, wait_until

# Each of 200 busy engines stores 500 blocks per second, as in docs/scale.md. The log has 8 bytes for each.
LOG_BYTES_PER_HOUR = 200 * 500 * 3_600 * 8
# Fewer mocks make these changes, because all mocks share one interpreter.
MOCKS = 8
CHAIN_BLOCKS = 256
# Messages of a mock between two samples. It stays two such turns ahead of the agent at most, or ZeroMQ would drop messages.
TURN = 150
PARTS = 12
# What docs/scale.md and the chart plan for an index node with few blocks.
INDEX_MIB_PLANNED = 192


class ChurningEngine:
    """An engine whose prompts never repeat. It caches `chains` prompts, in blocks of one token, which take the least CPU."""

    def __init__(self, number: int, chains: int) -> None:
        self.http = MockEngine(routes={"/metrics": vllm_metrics(blocks=chains * CHAIN_BLOCKS + 1)})
        self.events = EventSocket()
        self.settings = {"url": self.http.url, "events": {"endpoint": self.events.endpoint}, "block_size": 1, "engine_block_size": 1}
        self.tokens = [number] * CHAIN_BLOCKS
        self.chains = chains

    def store(self, chain: int) -> None:
        def hashes(chain: int) -> list[int]:
            return list(range(1 + chain * CHAIN_BLOCKS, 1 + (chain + 1) * CHAIN_BLOCKS))

        self.tokens[0] = chain
        oldest = chain - self.chains
        removed = [{"type": "BlockRemoved", "block_hashes": hashes(oldest)[::-1], "medium": "GPU"}] if oldest >= 0 else []
        self.events.publish(*removed, stored(hashes(chain), None, self.tokens, 1))
        self.http.seen.clear()


@pytest.fixture
def churn(start, tmp_path):
    """Makes changes as fast as the index commits them. Returns the highest memory of each role in each part of the run."""

    def role(name: str, settings: Settings) -> MeasuredRole:
        return start(MeasuredRole(cairn_binary(), name, name, {"data_dir": str(tmp_path / name), **settings}, tmp_path))

    def run(log_bytes: float, chains: int) -> list[dict[str, int]]:
        engines = [ChurningEngine(number, chains) for number in range(MOCKS)]
        index = role("index", {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0"})
        nodes = [f"http://{index.ready['addr']}"]
        agent = role("agent", {"index": nodes, "metrics": {"listen": "127.0.0.1:0"}, "engine": [engine.settings for engine in engines]})
        roles = {"index": index, "agent": agent, "router": role("router", {"index": nodes, "listen": "127.0.0.1:0"})}
        wait_until("the agent subscribes", lambda: all(engine.events.has_subscriber() for engine in engines))
        wait_until("the engines are registered", lambda: index.metric("cairn_index_sources") == MOCKS)

        def send_turn(turn: int) -> None:
            for chain in range(turn * TURN, (turn + 1) * TURN):
                for engine in engines:
                    engine.store(chain)
            wait_until("the agent reads", lambda: agent.metric("cairn_agent_messages_total") >= turn * TURN * MOCKS, pause=0.02)
            wait_until("the agent sends", lambda: agent.metric("cairn_agent_outbox") == 0, pause=0.02)

        peaks, turns = [], itertools.count()
        for part in range(1, PARTS + 1):
            peak = dict.fromkeys(roles, 0)
            while index.metric("cairn_index_entry_bytes_total") < log_bytes * part / PARTS:
                send_turn(next(turns))
                peak = {name: max(peak[name], process.mib()) for name, process in roles.items()}
            print(f"part {part} of {PARTS}, MiB: {peak}", flush=True)
            peaks.append(peak)

        wait_until("the index has only the cached blocks", lambda: index.metric("cairn_index_blocks") == MOCKS * chains * CHAIN_BLOCKS)
        print("CPU seconds:", {name: process.cpu_seconds() for name, process in roles.items()})
        return peaks

    return run


def test_index_memory_does_not_follow_the_log(churn):
    """The index has 6,144 blocks, and takes no snapshot yet."""
    assert max(peak["index"] for peak in churn(log_bytes=100e6, chains=3)) <= 128


@pytest.mark.soak
@pytest.mark.part("memory")
@pytest.mark.timeout(6 * 3_600)
def test_memory_levels_off_in_a_day_of_200_engines(churn, pytestconfig):
    """The whole day needs --full. Memory grows until the log is first purged, after 90 s, so the first two thirds must take longer."""
    peaks = churn(log_bytes=LOG_BYTES_PER_HOUR * (24 if pytestconfig.getoption("full") else 1), chains=200)
    assert max(peak["index"] for peak in peaks) <= INDEX_MIB_PLANNED
    for name in peaks[0]:
        earlier, last_third = (max(peak[name] for peak in some) for some in (peaks[: PARTS * 2 // 3], peaks[PARTS * 2 // 3 :]))
        assert last_third <= 1.1 * earlier + 8, f"the {name} still grows"


@pytest.mark.parametrize(("prompt_tokens", "stream", "kib_max"), [(2_000, True, 64), (2_000, False, 64), (20_000, True, 256)])
def test_waiting_request_holds_little_more_than_its_body(start, tmp_path, prompt_tokens, stream, kib_max):
    """The engine answers no request, so all but the first few wait."""
    engine = MockEngine()
    # With more than eight threads, a router uses the system's allocator, which takes no huge pages.
    settings = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "io_threads": 9, "engine": [{"url": engine.url}]}
    router = start(MeasuredRole(cairn_binary(), "router", "router", settings, tmp_path))
    address = urlsplit(router.ready["http"])
    wait_until("the router is ready", lambda: client.get(f"{address.geturl()}/readyz").status == 200)
    ended = threading.Event()
    engine.routes["/v1/completions"] = lambda _: ended.wait() and Reply()

    with contextlib.ExitStack() as stack:
        stack.callback(ended.set)

        def send(numbers: range) -> int:
            """Returns the router's memory in KiB."""
            for number in numbers:
                body = json.dumps({"model": "m", "prompt": [number + 1, *prompt], "stream": stream})
                head = f"POST /v1/completions HTTP/1.1\r\nhost: router\r\ncontent-length: {len(body)}\r\n\r\n"
                stack.enter_context(socket.create_connection((address.hostname, address.port))).sendall((head + body).encode())
            states = "cairn_router_queue_requests", "cairn_router_reservations"
            wait_until("the requests have arrived", lambda: sum(map(router.metric, states)) >= numbers.stop)
            return router.kib()

        prompt = [100 + at % 900 for at in range(prompt_tokens)]
        before = send(range(100))
        after = send(range(100, 500))
        assert (after - before) / 400 <= kib_max
