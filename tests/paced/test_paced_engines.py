"""Cairn in front of paced vLLM and paced SGLang. Nothing here has an upper bound on time, so a busy machine passes too."""

import dataclasses
import json
import subprocess

import pytest
from paced_engines import KINDS, deployment, installation, listening_addresses
from paced_fleet import Fleet, tokens
from pacing import Timing, Work
from testkit import cairn_binary, wait_until

PROFILE = "llama-8b-bf16-1xh100"
CAPACITY = 48_000
SLOTS = 4
# Routers match prefixes in blocks of this size, also if SGLang caches single tokens.
BLOCK = 16


@pytest.fixture(scope="module", params=KINDS)
def kind(request):
    return request.param


@pytest.fixture(scope="module")
def fleet(kind, tmp_path_factory):
    with Fleet(kind, [deployment(PROFILE, capacity_tokens=CAPACITY, slots=SLOTS)] * 2, tmp_path_factory.mktemp(kind)) as fleet:
        yield fleet


def send_and_settle(fleet, prompt, **options):
    """Sends a prompt of whole blocks, and waits until the router knows that it is cached."""
    reply = fleet.send(prompt, 2, **options)
    wait_until("the prompt's events reach the router", lambda: fleet.cached_tokens(prompt + [prompt[0]]) >= len(prompt))
    return reply


def test_long_prompt_is_cached_as_predicted(fleet):
    prompt = tokens("long", 33_600)
    first = send_and_settle(fleet, prompt)
    second = fleet.send(prompt + tokens("more", 100), 8, stream=False)
    assert first.ttft_s >= Timing(deployment(PROFILE).timing).step_seconds([Work(0, len(prompt) - first.cached_tokens, False)])
    assert second.decision["chosen"] == first.decision["chosen"]
    assert second.cached_tokens // BLOCK * BLOCK == second.chosen["gpu_tokens"] >= len(prompt)
    assert len(second.output) == 8


def test_evictions_reach_the_router(fleet):
    prompts = [tokens(f"evict-{number}", 25_600) for number in range(3)]
    for prompt in prompts:
        send_and_settle(fleet, prompt)
    # Two of them have shared an engine, which holds less than both.
    wait_until("a prompt has lost tokens", lambda: any(fleet.cached_tokens(prompt) < 25_000 for prompt in prompts))


@pytest.mark.parametrize("chat", [False, True])
def test_more_conversations_than_slots_are_served(fleet, chat):
    replies = fleet.conversations(users=10, turns=3, first_tokens=400, output_tokens=8, seed=chat, chat=chat)
    assert [len(reply.output) for reply in replies] == [8] * 30
    assert any(reply.cached_tokens >= 400 and reply.chosen["gpu_tokens"] >= 400 for reply in replies)


def test_router_learns_blocks_and_capacity(fleet):
    prompt = tokens("blocks", 64)
    send_and_settle(fleet, prompt)
    assert fleet.cached_tokens(prompt[:40] + [4_000] * 24) == 2 * BLOCK
    capacities = [worker["gpu_capacity_tokens"] for worker in fleet.get("/cairn/fleet")["workers"]]
    assert capacities == pytest.approx([CAPACITY] * 2, abs=BLOCK)


def test_running_engine_follows_a_new_curve(fleet):
    timing = deployment(PROFILE).timing
    try:
        for engine in fleet.engines:
            engine.set_timing(timing | {"by_tokens": [[1, 0.1], [100, 0.1], [200, 0.5]]})
        reply = fleet.send(tokens("curve", 304), 4)
    finally:
        for engine in fleet.engines:
            engine.set_timing(timing)
    assert reply.ttft_s >= 0.9
    assert reply.e2e_s >= 1.2


def test_engines_listen_only_on_loopback(fleet):
    for engine in fleet.engines:
        addresses = listening_addresses(engine.pid)
        # HTTP, events and replay.
        assert len(addresses) >= 3
        assert all(address.is_loopback for address in addresses), addresses


@pytest.mark.soak
def test_engine_that_cannot_start_shows_its_log(kind, tmp_path):
    with pytest.raises(RuntimeError, match="(?s)engine-1 exited.*--no-such-flag"):
        Fleet(kind, [dataclasses.replace(deployment(PROFILE), arguments=["--no-such-flag"])], tmp_path)


def bench_live(tmp_path, *arguments):
    """Runs `cairn bench live` on two conversations of five turns. Each prompt extends the one before it by 512 tokens."""
    rows = [
        {"timestamp": (2 * turn + user) * 300, "input_length": (turn + 2) * 512, "output_length": 4,
         "hash_ids": [user * 100 + at for at in range(turn + 2)]}
        for turn in range(5) for user in range(2)
    ]  # fmt: skip
    trace = tmp_path / "trace.jsonl"
    trace.write_text("".join(json.dumps(row) + "\n" for row in rows))
    command = [cairn_binary(), "bench", "live", "--trace", trace, "--engines", "1", "--routers", "1", "--json", *arguments]
    return json.loads(subprocess.check_output(command))


@pytest.mark.parametrize("engine", ["vllm", pytest.param("sglang", marks=pytest.mark.soak)])
def test_bench_live_reports_the_engines_hits(engine, tmp_path):
    installation(engine)
    timing = tmp_path / "curve.json"
    timing.write_text(json.dumps(deployment(PROFILE).timing | {"by_tokens": [[1, 0.05], [8192, 0.1]]}))
    # With one slot, a prompt is computed only after those before it are cached.
    options = ["--timing", timing, "--capacity-tokens", "20000", "--max-num-seqs", "1", "--policies", "kv"]
    report = bench_live(tmp_path, "--paced", engine, *options)
    (row,) = report["policies"]
    assert (report["paced"], report["speed"], row["failed"]) == (engine, 1, 0)
    assert row["live_hit"] == pytest.approx(report["oracle_hit"], abs=0.02)
    assert row["live_e2e_ms"]["p50"] >= 4 * 50


@pytest.mark.soak
@pytest.mark.full(but=["vllm"])
def test_bench_live_measures_capacity(kind, tmp_path):
    installation(kind)
    options = ["--timing", PROFILE, "--users", "2", "--duration", "20s", "--policies", "kv,kv:no-queue", "--one-by-one"]
    measurements = bench_live(tmp_path, "--paced", kind, *options)["measurements"]
    assert len(measurements) == 2
    for run in measurements:
        assert (run["paced"], run["capacity_tokens"], run["errors"]) == (kind, deployment(PROFILE).capacity_tokens, 0)
        assert run["served"] > 0 and run["hit"] > 0
