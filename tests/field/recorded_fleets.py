"""Five fleets of `cairn engine` with their loads. They are pools of one cluster and have slow steps, which saves processor time."""

import asyncio
import json
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp
from testbed import Router, Testbed
from testkit import HANG_SECONDS, wait_until

TTFT_MS, TPOT_MS = 2_000, 150
COSTS = {"step_base_s": 0.06, "prefill_token_s": 5e-4, "prefill_pair_s": 2e-8, "decode_sequence_s": 2e-3, "decode_context_s": 1e-6}
MOVES = {"host_load_token_s": 5e-5, "transfer_base_s": 0.02, "transfer_token_s": 4e-5}
TURNS = 4
Settings = dict[str, Any]


def engine(role: str = "both", costs: Settings | None = None, **settings: object) -> Settings:
    own = {"timing": {"custom": COSTS | MOVES | (costs or {})}, "responses": {"stream_interval": 16}, "max_model_len": 8_192}
    return {"role": role} | own | settings


@dataclass(frozen=True)
class Layout:
    # One more engine is like the last.
    engines: Sequence[Settings]
    conversations_per_s: float
    policy: str = "kv"
    routers: int = 1
    adapters: int = 0


SLOW = engine(costs={"step_base_s": 0.075, "prefill_token_s": 8e-4}, cache={"gpu_blocks": 2_000}, scheduler={"max_num_seqs": 6})
LAYOUTS = {
    "split": Layout([engine("prefill", {"prefill_token_s": 4e-4}), engine("decode"), engine("decode")], 1.05),
    "tiered": Layout([engine(cache={"gpu_blocks": 1_500, "cpu_blocks": 3_000})] * 3, 0.8),
    "lockstep": Layout([engine(costs={"ranks": 4, "expert_token_s": 6e-5}, server_info=True)] * 2, 0.65),
    "unequal": Layout([SLOW, engine(), engine()], 0.42, "least-requests", routers=2),
    "adapters": Layout([engine(scheduler={"max_loras": 4})] * 3, 0.5, adapters=24),
}


@dataclass(frozen=True)
class Turn:
    at: float
    added_tokens: int
    output_tokens: int


def conversations(layout: Layout, model: str, seconds: float, seed: int) -> list[tuple[str, list[Turn]]]:
    """The model and the turns of each. They begin at random."""
    draw, found, start = random.Random(seed), [], 0.0
    while (start := start + draw.expovariate(layout.conversations_per_s)) < seconds:
        at, turns = start, list[Turn]()
        while at < seconds and len(turns) < TURNS:
            turns.append(Turn(at, draw.randint(100, 600) if turns else draw.randint(400, 2_400), draw.randint(20, 60)))
            at += draw.uniform(12, 25)
        found.append((f"{model}-{draw.randrange(layout.adapters)}" if layout.adapters else model, turns))
    return found


def start(bed: Testbed, fleets: dict[str, tuple[Layout, int]]) -> dict[str, list[Router]]:
    """Each model gets a layout and a number of further engines. Returns each model's routers.

    `cairn record` records all routers of a cluster, and a router takes four recordings. So each number of routers gets a cluster."""
    routers: dict[str, list[Router]] = {}
    for count in {layout.routers for layout, _ in fleets.values()}:
        own = {model: fleet for model, fleet in fleets.items() if fleet[0].routers == count}
        routers |= dict.fromkeys(own, start_cluster(bed, own, count))
    return routers


def start_cluster(bed: Testbed, fleets: dict[str, tuple[Layout, int]], count: int) -> list[Router]:
    engines, followed, ranks = [], [], 0
    for model, (layout, further) in fleets.items():
        adapters = [{"name": f"{model}-{number}", "path": f"/{number}"} for number in range(layout.adapters)]
        for settings in [*layout.engines, *[layout.engines[-1]] * further]:
            engines.append(bed.engine(model=model, adapters=adapters, **{name: settings[name] for name in settings if name != "role"}))
            followed.append({"url": engines[-1].url, "role": settings["role"], "pool": model})
            ranks += settings["timing"]["custom"].get("ranks", 1)
    index = bed.index(batch_window_ms=50)
    bed.agent(index, followed, poll={"load_interval_ms": 1_000, "checkpoint_interval_ms": 60_000, "audit_interval_ms": 60_000})
    pools = [{"name": model, "policy": layout.policy} for model, (layout, _) in fleets.items()]
    queue = {"target_ttft_ms": TTFT_MS, "target_tpot_ms": TPOT_MS}
    of_routers = {"health_check_interval_ms": 5_000, "pool": pools, "queue": queue, "learn_speeds": True}
    routers = [bed.router_of(index, engines, **of_routers) for _ in range(count)]
    wait_until("the routers know all ranks", lambda: all(len(router.status()["workers"]) == ranks for router in routers))
    return routers


async def send(session: aiohttp.ClientSession, router: Router, body: Settings) -> tuple[bool, list[int]]:
    """Whether the response was in time, and its tokens."""
    sent, times, tokens = time.monotonic(), [], []
    async with session.post(f"{router.url}/v1/completions", json=body) as response:
        assert response.status == 200, await response.read()
        async for line in response.content:
            assert not line.startswith(b'data: {"error"'), line
            for choice in json.loads(line[6:]).get("choices", []) if line.startswith(b"data: {") else []:
                times.append(time.monotonic())
                tokens += choice["token_ids"]
    assert len(tokens) == body["max_tokens"]
    return 1e3 * (times[0] - sent) <= TTFT_MS and 1e3 * (times[-1] - times[0]) <= TPOT_MS * (len(tokens) - 1), tokens


async def share_in_time(routers: Sequence[Router], load: list[tuple[str, list[Turn]]]) -> float:
    """Sends the load, and judges it as its clients do. A turn contains the last answer, so it waits for that.

    Users are tasks, because hundreds of threads that wait for Python's lock take a whole core, and never catch up."""
    began = time.monotonic()

    async def converse(user: int) -> list[bool]:
        (model, turns), draw, prompt, results = load[user], random.Random(user), list(range(100, 300)), []
        for number, turn in enumerate(turns):
            await asyncio.sleep(began + turn.at - time.monotonic())
            prompt += draw.choices(range(10, 3_900), k=turn.added_tokens)
            body = {"model": model, "prompt": prompt, "max_tokens": turn.output_tokens, "ignore_eos": True, "return_token_ids": True}
            stream = {"stream": True, "stream_options": {"include_usage": True}}
            is_in_time, answer = await send(session, routers[(user + number) % len(routers)], body | stream)
            results.append(is_in_time)
            prompt += answer
        return results

    connector, timeout = aiohttp.TCPConnector(limit=0, force_close=True), aiohttp.ClientTimeout(sock_read=HANG_SECONDS)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        results = [each for results in await asyncio.gather(*map(converse, range(len(load)))) for each in results]
    return sum(results) / len(results)
