"""Paced vLLM with data-parallel ranks in lockstep, and with speculation."""

import gzip
import itertools
import json
import os
import random
import re
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import client
import pytest
from fixed_costs import fixed_costs
from paced_engines import MODEL, Deployment, Engine, deployment, installation, listening_addresses
from paced_fleet import Fleet, tokens
from pacing import Timing, Work
from testkit import cairn_binary, wait_until

PROFILE = fixed_costs("glm-5.2-8xb200")
RANKS, CHUNK = 2, 1024
# A chunk of a prompt takes a second, and a step without one a hundredth.
COSTS = {
    "step_base_s": 0.01, "prefill_token_s": 1e-3, "prefill_pair_s": 0, "decode_sequence_s": 0, "decode_context_s": 0,
    "expert_token_s": 1e-4, "ranks": RANKS, "drafts": 3, "accepted": 2.5,
}  # fmt: skip
GROUP = Deployment(COSTS, capacity_tokens=20_000, max_batched_tokens=CHUNK)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with Fleet("vllm", [GROUP], tmp_path_factory.mktemp("group")) as fleet:
        yield fleet


def events(engine, rank, prompt, output_tokens):
    """Streams from one rank, without the router. Yields the time of each event, and its number of tokens."""
    body = json.dumps({"model": MODEL, "prompt": prompt, "max_tokens": output_tokens, "stream": True, "return_token_ids": True})
    with closing(client.connect(engine.url)) as connection:
        connection.request("POST", "/v1/completions", body, {"content-type": "application/json", "x-data-parallel-rank": str(rank)})
        with connection.getresponse() as response:
            for line in response:
                if line.startswith(b"data: {"):
                    yield time.monotonic(), len(json.loads(line[6:])["choices"][0]["token_ids"])


def by_rank(engine, metric):
    """The sums of a counter of vLLM."""
    page, sums = client.get(f"{engine.url}/metrics").body.decode(), [0.0] * engine.ranks
    for rank, value in re.findall(rf'^vllm:{metric}\{{engine="(\d+)".*\}} (\S+)$', page, re.MULTILINE):
        sums[int(rank)] += float(value)
    return sums


def test_prefill_pauses_the_responses_of_another_rank(fleet):
    [engine] = fleet.engines
    with closing(events(engine, 0, tokens("running", 10), 15_000)) as running, ThreadPoolExecutor(1) as pool:
        times = [next(running)[0]]
        prefill = pool.submit(list, events(engine, 1, tokens("pausing", 2 * CHUNK), 1))
        while not prefill.done() or times[-1] < prefill.result()[0][0] + 0.1:
            times.append(next(running)[0])
    chunk_s = Timing(COSTS).step_seconds([Work(0, CHUNK, False)]) + COSTS["expert_token_s"] * CHUNK
    # A busy machine may deliver an event late, which shortens the next pause.
    pauses = [later - earlier for earlier, later in itertools.pairwise(times) if later - earlier > chunk_s / 4]
    assert sum(pauses) > 1.5 * chunk_s, pauses


@pytest.mark.parametrize("arguments", [[], pytest.param(["--no-async-scheduling"], marks=pytest.mark.soak)])
def test_steps_gain_the_accepted_tokens(fleet, tmp_path, start, arguments):
    engine = start(Engine("vllm", Deployment(COSTS, 20_000, arguments=arguments), "other", tmp_path)) if arguments else fleet.engines[0]
    engine.wait()
    names = [f"spec_decode_num_{name}_total" for name in ("drafts", "draft_tokens", "accepted_tokens")]
    before = [by_rank(engine, name)[1] for name in names]
    sizes = [size for _, size in events(engine, 1, tokens("drafts", 10), 600)]
    steps, drafts, accepted = (by_rank(engine, name)[1] - earlier for name, earlier in zip(names, before, strict=True))
    assert sum(sizes) == 600 > 2 * len(sizes)
    assert drafts == COSTS["drafts"] * steps
    # Five standard deviations.
    assert 1 + accepted / steps == pytest.approx(COSTS["accepted"], abs=0.3)


def test_agent_finds_the_group_without_a_setting(fleet):
    def is_one_group():
        groups = [worker["group"] for worker in fleet.get("/cairn/status")["workers"]]
        return len(groups) == RANKS and len(set(groups)) == 1 and all(groups)

    wait_until("both ranks are in one group", is_one_group)


def test_router_uses_the_cache_of_each_rank(fleet):
    [engine] = fleet.engines
    for rank in range(RANKS):
        prompt = tokens(f"rank-{rank}", 640)
        list(events(engine, rank, prompt, 8))
        wait_until("the rank's events reach the router", lambda prompt=prompt: fleet.cached_tokens([*prompt, prompt[0]]) == len(prompt))
        before = by_rank(engine, "prefix_cache_hits_total")[rank]
        reply = fleet.send(prompt + tokens("more", 10), 20)
        assert (reply.cached_tokens, reply.chosen["gpu_tokens"], len(reply.output)) == (640, 640, 20)
        assert by_rank(engine, "prefix_cache_hits_total")[rank] - before == 640


def test_group_listens_only_on_loopback(fleet):
    addresses = listening_addresses(fleet.engines[0].pid)
    assert len(addresses) > 1 + 2 * RANKS
    assert all(address.is_loopback for address in addresses), addresses


def write_chat(path, speed):
    """Mooncake's conversations. Their times are in steps of 3 s, so each gets a random moment of its step."""
    if not (data := os.environ.get("CAIRN_DATA")):
        pytest.skip("no traces: set CAIRN_DATA")
    draw = random.Random(1)
    with gzip.open(Path(data, "mooncake_conversation.jsonl.gz"), "rt") as lines:
        rows = [row | {"timestamp": round((row["timestamp"] + draw.randrange(3000)) / speed)} for row in map(json.loads, lines)]
    path.write_text("".join(json.dumps(row) + "\n" for row in sorted(rows, key=lambda row: row["timestamp"])))


@pytest.mark.soak
@pytest.mark.full
def test_groups_meet_their_slos_under_a_high_load(tmp_path):
    """Needs two idle cores for six minutes."""
    installation("vllm")
    trace, timing, setting, group = tmp_path / "chat.jsonl", tmp_path / "timing.json", "kv:target=10000:tpot=33", deployment(PROFILE)
    write_chat(trace, speed=0.65)
    timing.write_text(json.dumps(group.timing | {"ranks": 4, "tokens": group.capacity_tokens}))
    command = [
        cairn_binary(), "bench", "live", "--paced", "vllm", "--timing", timing, "--engines", "2", "--block-size", "64", "--trace", trace,
        "--slo-ttft", "10s", "--slo-tpot", "33ms", "--duration", "270s", "--warmup", "30s", "--no-sizing", "--one-by-one", "--json",
        "--policies", setting,
    ]  # fmt: skip
    [run] = json.loads(subprocess.check_output(command))["measurements"]
    print(json.dumps(run))
    assert run["errors"] == 0
    # Routing that ignores the groups misses up to 30 % of the SLOs at this load.
    assert run["goodput"]["request_share"] >= 0.85
