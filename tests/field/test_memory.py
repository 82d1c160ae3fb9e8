"""The memory of index node, agent and router follows the blocks that engines hold, not the changes that they have made."""

import os
import re
from pathlib import Path

import client
import pytest
from event_socket import EventSocket, stored
from mock_engine import MockEngine, vllm_metrics
from roles import Role, Settings
from testkit import cairn_binary, wait_until

# 200 busy engines, as in docs/scale.md. Fewer mocks make their changes, because all mocks share one interpreter.
CHANGES_PER_HOUR = 200 * 1_000 * 3_600
MOCKS = 8
BLOCK = 16
CHAIN_BLOCKS = 256
# A mock with this number of chains evicts the oldest one for each new one.
CHAINS = 200
# Messages of a mock between two samples. It stays two such turns ahead of the index at most, or ZeroMQ would drop messages.
TURN = 50
PARTS = 12
# What docs/scale.md and the chart plan for an index node with few blocks.
INDEX_MIB_MAX = 512


class ChurningEngine:
    """An engine whose prompts never repeat."""

    def __init__(self, number: int) -> None:
        self.http = MockEngine(routes={"/metrics": vllm_metrics(blocks=CHAINS * CHAIN_BLOCKS + 1)})
        self.events = EventSocket()
        self.tokens = [number] * (CHAIN_BLOCKS * BLOCK)

    def store(self, chain: int) -> None:
        def hashes(chain: int) -> list[int]:
            return list(range(1 + chain * CHAIN_BLOCKS, 1 + (chain + 1) * CHAIN_BLOCKS))

        self.tokens[1] = chain
        removed = [{"type": "BlockRemoved", "block_hashes": hashes(chain - CHAINS)[::-1], "medium": "GPU"}] if chain >= CHAINS else []
        self.events.publish(*removed, stored(hashes(chain), None, self.tokens, BLOCK))
        self.http.seen.clear()


class MeasuredRole(Role):
    def mib(self) -> int:
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        return int(re.findall(r"RssAnon:\s+(\d+)", status)[0]) // 1024

    def metric(self, name: str) -> float:
        page = client.get(f"http://{self.ready['ops']}/metrics").body.decode()
        return float(re.findall(rf"^{name} (.+)$", page, re.MULTILINE)[0])


@pytest.mark.soak
@pytest.mark.timeout(6 * 3_600)
def test_memory_levels_off_in_a_day_of_200_engines(start, tmp_path):
    """The changes come as fast as the index commits them. CAIRN_CHURN_HOURS shortens the day, to 0.5 at least."""

    def role(name: str, settings: Settings) -> MeasuredRole:
        return start(MeasuredRole(cairn_binary(), name, name, {"data_dir": str(tmp_path / name), **settings}, tmp_path))

    engines = [ChurningEngine(number) for number in range(MOCKS)]
    index = role("index", {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0"})
    nodes = [f"http://{index.ready['addr']}"]
    sections = [{"url": engine.http.url, "events": {"endpoint": engine.events.endpoint}} for engine in engines]
    agent = role("agent", {"index": nodes, "engine": sections})
    roles = {"index": index, "agent": agent, "router": role("router", {"index": nodes, "listen": "127.0.0.1:0"})}
    wait_until("the agent subscribes", lambda: all(engine.events.has_subscriber() for engine in engines))
    wait_until("the engines are registered", lambda: index.metric("cairn_index_sources") == MOCKS)

    changes = CHANGES_PER_HOUR * float(os.environ.get("CAIRN_CHURN_HOURS", "24"))
    turns = int(changes / (2 * CHAIN_BLOCKS * MOCKS * TURN * PARTS))
    peaks = []
    for part in range(PARTS):
        peak = dict.fromkeys(roles, 0)
        for turn in range(part * turns, (part + 1) * turns):
            for chain in range(turn * TURN, (turn + 1) * TURN):
                for engine in engines:
                    engine.store(chain)
            # The log has 8 bytes for each stored block.
            due = turn * TURN * MOCKS * CHAIN_BLOCKS * 8
            wait_until("the index commits", lambda due=due: index.metric("cairn_index_entry_bytes_total") >= due, pause=0.02)
            peak = {name: max(peak[name], process.mib()) for name, process in roles.items()}
        print(f"part {part + 1} of {PARTS}, MiB: {peak}", flush=True)
        peaks.append(peak)

    wait_until("the index has only the cached blocks", lambda: index.metric("cairn_index_blocks") == MOCKS * CHAINS * CHAIN_BLOCKS)
    assert max(peak["index"] for peak in peaks) <= INDEX_MIB_MAX
    for name in roles:
        earlier, last_third = (max(peak[name] for peak in some) for some in (peaks[: PARTS * 2 // 3], peaks[PARTS * 2 // 3 :]))
        assert last_third <= 1.1 * earlier + 8, f"the {name} still grows"
