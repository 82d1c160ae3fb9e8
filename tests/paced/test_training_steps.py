"""Training steps on paced vLLM and paced SGLang, with their own routes for aborts, pauses and new weights."""

import asyncio
import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from client import get, post
from paced_engines import KINDS, MODEL, Engine, deployment
from processes import metric
from testbed import Testbed
from testkit import Port, Role, cairn_binary, wait_until
from trainers import ADMIN, ARGUMENTS, KEY, TRAINERS, groups

SLOTS = 4
# Only an abort ends a response of this length in time.
ENDLESS = 16_000


@pytest.fixture(scope="module", params=KINDS)
def kind(request):
    return request.param


@pytest.fixture(scope="module")
def engines(kind, tmp_path_factory):
    model = deployment("qwen3-32b-bf16-2xh100", capacity_tokens=120_000, slots=SLOTS, arguments=ARGUMENTS[kind])
    with ExitStack() as stack:
        started = [Engine(kind, model, "engine", tmp_path_factory.mktemp(kind)) for _ in range(2)]
        for engine in started:
            stack.callback(engine.stop)
        for engine in started:
            engine.wait()
        yield started


@pytest.fixture
def router(kind, engines, tmp_path, monkeypatch):
    """SkyRL doesn't register its engines, and slime does."""
    named = [f"--engine={engine.url}" for engine in engines if kind == "vllm"]
    (tmp_path / "key").write_text(KEY)
    (tmp_path / "token").write_text("0f" * 16)
    monkeypatch.setenv("CAIRN_OPERATOR_TOKEN_FILE", f"{tmp_path}/token")
    (tmp_path / "router.toml").write_text(f'engine_admin_key_file = "{tmp_path}/key"\noperator_token_file = "{tmp_path}/token"')
    role = Role("router", "--training", "--listen=127.0.0.1:0", *(named or [f"--config={tmp_path}/router.toml"]))
    url = role.ready["http"]
    try:
        for engine in [] if named else engines:
            assert post(f"{url}/workers", {"url": engine.url, "worker_type": "regular"}).status == 200
        wait_until("both engines are known", lambda: sum(each["is_healthy"] for each in get(f"{url}/workers").json()["workers"]) == 2)
        yield url
    finally:
        role.process.kill()


def running(kind, engine):
    return metric(engine.url, "vllm:num_requests_running" if kind == "vllm" else "sglang:num_running_reqs")


def complaints(router):
    # A job has no index, and somebody else's may listen at the default address.
    no_index = Port()
    command = [cairn_binary(), "doctor", "--router", router, "--index", str(no_index), "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    no_index.release()
    return done.returncode and json.loads(done.stdout)


def test_steps_lose_no_rollout_and_repeat_none(kind, engines, router):
    def generated():
        return sum(metric(engine.url, f"{kind}:generation_tokens_total") for engine in engines)

    async def begin(trainer, rollouts):
        step = asyncio.create_task(trainer.step(rollouts))
        await asyncio.to_thread(wait_until, "all slots are in use", lambda: all(running(kind, each) == SLOTS for each in engines))
        await asyncio.sleep(1)
        return step

    async def train():
        async with TRAINERS[kind](router, [engine.url for engine in engines]) as trainer:
            # Most of the rollouts wait in the router when the abort comes.
            for end in (trainer.abort, lambda: trainer.pause(keeps=False)):
                step = await begin(trainer, rollouts)
                await end()
                await step
                assert {each.responses[-1][1] for each in rollouts} == {"abort"}
                assert sum(each.responses[-1][0] > 0 for each in rollouts) == 2 * SLOTS
            await trainer.flush()

            # The next step begins in the pause, and is paused itself for longer than an engine may stall.
            for each in rollouts:
                each.turns = [(100, 0.1, 50), (10, 0.1, 50), (10, 0, 0)]
            beginning = asyncio.create_task(begin(trainer, rollouts))
            await asyncio.sleep(1)
            await trainer.resume()
            step = await beginning
            await trainer.pause(keeps=True)
            await asyncio.sleep(6)
            assert not await asyncio.to_thread(complaints, router)
            await trainer.resume()
            await step

    rollouts, before = groups("job", 6, size=4, prompt=2_000, turns=1, output=ENDLESS, result=0, tool_s=0), generated()
    asyncio.run(asyncio.wait_for(train(), 300))
    assert all(each.responses[2:] == [(100, "length"), (10, "length"), (10, "length")] for each in rollouts)
    # Probes generate single tokens, and an abort can drop those of the last steps.
    assert generated() - before < sum(length for each in rollouts for length, _ in each.responses) + 100
    assert metric(router, "cairn_router_retries_total") == 0 and not complaints(router)


def test_abort_at_the_router_reaches_the_engine(kind, engines, router):
    path, body = {
        "sglang": ("/generate", {"rid": "one", "input_ids": [9] * 50, "sampling_params": {"max_new_tokens": ENDLESS}}),
        "vllm": ("/inference/v1/generate", {"token_ids": [9] * 50, "sampling_params": {"max_tokens": ENDLESS}}),
    }[kind]
    with ThreadPoolExecutor() as clients:
        response = clients.submit(post, router + path, body)
        wait_until("it runs", lambda: any(running(kind, engine) for engine in engines))
        assert post(f"{router}/abort_request", {"rid": "one", "abort_all": kind == "vllm"}).json() == {"problems": []}
        assert b'"abort"' in response.result().body


def test_agent_and_router_see_new_weights(engines, tmp_path):
    with Testbed(cairn_binary(), cairn_binary(), tmp_path) as bed:
        index = bed.index()
        bed.agent(index, [{"url": engine.url} for engine in engines], poll={"discovery_interval_ms": 500})
        router = bed.router(engines, ["prefill", "decode"])
        assert post(f"{engines[0].url}/update_weight_version", {"new_version": "step-7"}, ADMIN).status == 200
        for read in (lambda: bed.workers(index), lambda: router.status()["findings"]):
            wait_until("one revision has changed", lambda read=read: sum("weights step-7" in str(each) for each in read()) == 1)


def test_request_of_an_engine_that_shuts_down_is_still_served(kind, engines, router):
    with ThreadPoolExecutor() as clients:
        response = clients.submit(post, f"{router}/v1/completions", {"model": MODEL, "prompt": [9] * 50, "max_tokens": 400})
        busy = wait_until("it runs", lambda: [engine for engine in engines if running(kind, engine)])
        os.kill(busy[0].pid, signal.SIGTERM)
        assert response.result().json()["choices"][0]["finish_reason"] == "length"
