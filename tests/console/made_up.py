"""Made-up answers of a router with many workers, for pictures and for tests of long tables."""

import random
import time
from typing import Any

Json = dict[str, Any]
POOLS = ["meta-llama/Llama-3.3-70B-Instruct", "Qwen/Qwen3-32B", "openai/gpt-oss-120b"]
BLOCK_TOKENS = 16


def worker(number: int, draw: random.Random) -> Json:
    """Eight ranks share a host. Some workers fail, drain or have lost events."""
    pool = POOLS[number % 3]
    busy = draw.random() ** 2
    roll = draw.random()
    state = "failing" if roll < 0.006 else "draining" if roll < 0.016 else "overloaded" if roll < 0.02 else "ready"
    capacity = 48_000 * BLOCK_TOKENS
    in_flight = 0 if state == "failing" else int(40 * busy)
    return {
        "worker": f"http://gpu-{number // 8:03}.inference.example:8000#{number % 8}",
        "id": number,
        "pool": pool,
        "host": f"gpu-{number // 8:03}",
        "engine": "vllm",
        "role": ("prefill" if number % 9 == 0 else "decode") if pool == POOLS[2] else "both",
        "state": state,
        "sync_state": "gap" if draw.random() < 0.01 else "exact",
        "in_flight": in_flight,
        "waiting": max(0, in_flight - 32),
        "kv_usage": round(0.8 * busy, 3),
        "gpu_tokens": int(capacity * (0.55 + 0.45 * draw.random())),
        "gpu_capacity_tokens": capacity,
        "cpu_tokens": int(draw.random() * 4_000_000) if pool == POOLS[0] else 0,
        "shared_tokens": 0,
    }


def fleet(workers: int) -> Json:
    draw = random.Random(7)
    rows = [worker(number, draw) for number in range(workers)]
    pools = []
    for pool in POOLS:
        own = [row for row in rows if row["pool"] == pool]
        pools.append({"pool": pool, "models": [pool], "workers": len(own), "ready": sum(row["state"] == "ready" for row in own)})
    return {
        "router": "router-1",
        "version": "0.1.0",
        "configuration": {"follow": "cluster", "version": 12},
        "at_ms": int(time.time() * 1_000),
        "draining": False,
        "in_flight": sum(row["in_flight"] for row in rows),
        "view": {"state": "current", "node": "http://index-2:7400", "applied_index": 1_204_331, "age_ms": 12},
        "pools": pools,
        "workers_total": workers,
        "workers": rows,
    }


def history() -> Json:
    draw, now = random.Random(3), int(time.time() * 1_000)
    samples = []
    hits, ttft = 0.74, 210.0
    for step in range(720, 0, -1):
        hits = min(0.9, max(0.5, hits + draw.gauss(0, 0.008)))
        ttft = min(600.0, max(120.0, ttft * (1 + draw.gauss(0, 0.03))))
        prompt = int(9_000_000 * (1 + draw.gauss(0, 0.05)))
        samples.append(
            {
                "at_ms": now - step * 5_000,
                "requests": int(2_300 * (1 + draw.gauss(0, 0.04))),
                "failures": int(draw.random() < 0.05),
                "in_flight": 9_400,
                "prompt_tokens": prompt,
                "predicted_tokens": int(prompt * min(1, hits + 0.01)),
                "reported_prompt_tokens": prompt,
                "reported_cached_tokens": int(prompt * hits),
                "reported_predicted_tokens": int(prompt * min(1, hits + 0.01)),
                "ttft_p50_ms": ttft,
                "ttft_p95_ms": ttft * 3.1,
            }
        )
    return {"step_ms": 5_000, "samples": samples}


def queue() -> dict[str, Any]:
    """Ten minutes in which the conversations of two tenants have outgrown the caches."""
    now = int(time.time() * 1_000)

    def waiting(step: int) -> list[dict[str, Any]]:
        groups = [("agents", 0, "working_set", max(0, step - 40)), ("<b>support</b>", 10, "engines_busy", step % 7)]
        return [
            {"pool": "qwen", "tenant": tenant, "class": class_, "reason": reason, "requests": count, "longest_ms": 700 * count}
            for tenant, class_, reason, count in groups
            if count
        ]

    def sample(step: int) -> dict[str, Any]:
        working_set = {"pool": "qwen", "tokens": 5_000 * step, "limit": 220_000 if step > 40 else None}
        return {"at_ms": now - 5_000 * (120 - step), "waiting": waiting(step), "working_sets": [working_set]}

    pools = [{"pool": "qwen", "remedy": "add engines: the pool has 4, and its demand needs 7 more"}]
    return {"at_ms": now, "step_ms": 5_000, "pools": pools, "waiting": waiting(120), "samples": [sample(step) for step in range(1, 121)]}
