"""Tests that prompts are loaded from a tier outside of real vLLM engines, and that routers predict it.

Two engines of host-1 store and load chunks in one store, which only this host can read. A third engine runs on host-2 without a store. The store is
`cairn tier` or `redis-server`. Checks:
- A prefix that the engine's main cache has evicted is routed to host-1 and loaded from the store, and the engine counts an external hit.
- Over 300 requests, the predicted numbers of tokens from main caches and from the store each equal the engines' counters within 2 %.
"""

from __future__ import annotations

import json
import pathlib
import random
import time
from typing import Any

import pytest
from events import Events
from load import empty, tokens
from processes import MODEL, Cluster, Engine, Process, cairn_binary, call, call_json, free_ports, wait_until
from resp import Store
from testkit import tool

CHUNK = 256  # tokens, as in tier_connector.py
REQUESTS, GROUPS, PREFIX, TAIL = 300, 30, 4 * CHUNK, 100
KV_MIB = 12  # room for about 6,000 tokens in each main cache, a fifth of the prefixes
WITHIN = 0.02


def start_store(program: str, directory: pathlib.Path) -> tuple[Process, int]:
    port, metrics = free_ports(2)
    if program == "redis-server":
        command = [tool(program), "--port", port, "--bind", "127.0.0.1", "--save", "", "--notify-keyspace-events", "E$gxe"]
    else:
        path = pathlib.Path(directory) / "tier.toml"
        path.write_text(f'listen = "127.0.0.1:{port}"\nmemory_mib = 1024\n[metrics]\nlisten = "127.0.0.1:{metrics}"\n')
        command = [cairn_binary(), "tier", "--config", path]
    process = Process("tier", command, directory)
    wait_until("the store to listen", lambda: Store("127.0.0.1", port).call(b"PING") == b"PONG")
    return process, port


class Test:
    def __init__(self, cluster: Cluster, events: Events, port: int) -> None:
        self.cluster, self.events, self.sent = cluster, events, 0
        self.store = Store("127.0.0.1", port)

    def settle(self) -> None:
        """Waits until the routers know what the engines and the store have."""

        def is_reported() -> bool:
            stores = call_json(self.cluster.agent_url + "/status").get("stores", {})
            pools = [pool for store in stores.values() for pool in store["pools"].values()]
            chunks = sum(pool["chunks"] for pool in pools)
            return 2 * chunks == self.store.call(b"DBSIZE") and not any(pool["pending"] or pool["unacked"] for pool in pools)

        wait_until("the agent to report all chunks", is_reported)
        self.events.settle()

    def send(self, prompt: list[int]) -> dict[str, Any]:
        """Sends a prompt, and returns the entry of the chosen worker in the router's decision."""
        self.settle()
        self.sent += 1
        name = f"tier-{time.time_ns()}-{self.sent}"
        router = self.cluster.router_urls[0]
        body = {"model": MODEL, "prompt": prompt, "max_tokens": 2, "temperature": 0, "ignore_eos": True}
        status, _, response = call(router + "/v1/completions", body, {"x-request-id": name})
        if status != 200:
            raise RuntimeError(f"a request failed with status {status}: {response[:300]!r}")
        decision = call_json(f"{router}/cairn/decisions?limit=1&id={name}")["decisions"][0]
        chosen = next(c for c in decision["candidates"] if c["worker"] == decision["chosen"])
        return chosen | {"text": json.loads(response)["choices"][0]["text"]}


def from_store(candidate: dict[str, Any]) -> int:
    return (candidate.get("cpu_tokens") or 0) + (candidate.get("shared_tokens") or 0)


def counters(engines: list[Engine]) -> tuple[float, float]:
    """Tokens that the engines found in their main caches, and in the store."""
    main = sum(engine.metric("vllm:prefix_cache_hits_total") for engine in engines)
    return main, sum(engine.metric("vllm:external_prefix_cache_hits_total") for engine in engines)


def evicted_prefix(test: Test, readers: list[Engine]) -> list[str]:
    """Evicts a prefix from all main caches and sends it again."""
    prompt = tokens(1, PREFIX + TAIL)
    # Directly to an engine of host-1, so that the store has it.
    first = call_json(readers[0].url + "/v1/completions", {"model": MODEL, "prompt": prompt, "max_tokens": 2, "temperature": 0, "ignore_eos": True})
    empty(test.cluster)
    before = counters(readers)
    chosen = test.send(prompt)
    found = counters(readers)[1] - before[1]
    print(f"evicted prefix: {chosen['gpu_tokens']} tokens predicted in the main cache, {from_store(chosen)} in the store; the engine loaded {found:.0f}", flush=True)
    problems = []
    if from_store(chosen) != PREFIX or found != PREFIX:
        problems.append(f"evicted prefix: {from_store(chosen)} tokens predicted and {found:.0f} loaded from the store, not {PREFIX}")
    if chosen["text"] != first["choices"][0]["text"]:
        problems.append("the loaded prefix gives another text than the computed one")
    return problems


def mixed_load(test: Test, engines: list[Engine]) -> list[str]:
    """Compares predictions and counters over many requests."""
    before = counters(engines)
    rng = random.Random(7)
    # Prefixes of different popularity: some stay in a main cache, others are only in the store.
    groups = [min(int(rng.expovariate(0.12)), GROUPS - 1) for _ in range(REQUESTS)]
    main = store = 0
    for number, group in enumerate(groups):
        chosen = test.send(tokens(1_000 + group, PREFIX) + tokens(50_000 + number, TAIL))
        main += chosen["gpu_tokens"]
        store += from_store(chosen)
    counted = [after - at for after, at in zip(counters(engines), before, strict=True)]
    print(f"{REQUESTS} requests: main caches {main} tokens predicted, {counted[0]:.0f} counted; store {store} predicted, {counted[1]:.0f} counted")
    problems = []
    for name, predicted, real in (("main caches", main, counted[0]), ("the store", store, counted[1])):
        if not real or abs(predicted - real) > WITHIN * real:
            problems.append(f"{predicted} tokens predicted from {name}, {real:.0f} counted")
    return problems


@pytest.mark.soak
@pytest.mark.full(but=["cairn"])
@pytest.mark.parametrize("program", ["cairn", "redis-server"])
def test_loads_from_the_store_are_predicted(start, tmp_path, program):
    store, port = start_store(program, tmp_path)
    start(store)
    transfer = {
        "kv_connector": "TierConnector", "kv_role": "kv_both", "kv_connector_module_path": "tier_connector",
        "kv_connector_extra_config": {"host": "127.0.0.1", "port": port}}
    limits = ("--max-model-len", 4_096)
    environment = {"PYTHONHASHSEED": "0"}
    readers = [
        Engine(f"engine-{n}", tmp_path, kv_mib=KV_MIB, arguments=("--kv-transfer-config", json.dumps(transfer), *limits), env=environment)
        for n in (1, 2)]
    other = Engine("engine-3", tmp_path, kv_mib=KV_MIB, arguments=limits)
    engines = [*readers, other]
    for engine in list(map(start, engines)):
        engine.wait()
    of_host = [f'\n[[engine]]\nurl = "{engine.url}"\n' for engine in readers] + [f'\n[[store]]\nurl = "redis://127.0.0.1:{port}"\n']
    cluster = start(Cluster(engines, index=1, routers=1, agent_engines=of_host, index_extra="feature_level_delay_s = 0"))
    cluster.add_agent("host-2", [other])
    cluster.wait()
    events = start(Events(cluster, readers))
    test = Test(cluster, events, port)
    assert not evicted_prefix(test, readers)
    assert not mixed_load(test, engines)
