"""`cairn survey` of warm engines behind other routers, against what Cairn's router then saves on the same engines."""

import itertools
import json
import os
import random
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import client
import pytest
from paced_engines import KINDS, MODEL, deployment, other_router
from paced_fleet import WORDS, Fleet, text_of, tokens
from roles import Process
from testkit import Port, cairn_binary, wait_until

WARM_SECONDS, SECONDS = 15, int(os.environ.get("CAIRN_SURVEY_SECONDS", "45"))


@dataclass(frozen=True)
class Load:
    users: int
    turns: int
    shared_tokens: int
    first_tokens: int
    turn_tokens: int
    output_tokens: int
    pause_s: float


LOADS = {
    "agent": Load(users=12, turns=12, shared_tokens=1_000, first_tokens=1_500, turn_tokens=150, output_tokens=8, pause_s=0.8),
    "chat": Load(users=40, turns=4, shared_tokens=100, first_tokens=400, turn_tokens=150, output_tokens=24, pause_s=3),
    "unique": Load(users=8, turns=1, shared_tokens=0, first_tokens=800, turn_tokens=0, output_tokens=8, pause_s=0.8),
}


def text(seed, count):
    return "".join(map(WORDS.__getitem__, tokens(seed, count)))


@contextmanager
def running(load, urls, seed):
    """Users send requests to the URLs in turn. Gives a function that returns the share of computed tokens since the warm-up."""
    usages, stop, targets = [], threading.Event(), itertools.cycle(urls)

    def user(number):
        draw, turns = random.Random(number), 1 + number % load.turns
        while True:
            messages = [{"role": "system", "content": text(f"{load}", load.shared_tokens)}] if load.shared_tokens else []
            for turn in range(turns):
                if stop.wait(draw.expovariate(1 / load.pause_s)):
                    return
                count = round(draw.uniform(0.5, 1.5) * (load.turn_tokens if turn else load.first_tokens))
                messages.append({"role": "user", "content": text(f"{seed}/{draw.random()}", count)})
                body = {"model": MODEL, "messages": messages, "max_tokens": load.output_tokens}
                reply = client.post(f"{next(targets)}/v1/chat/completions", body).json()
                messages.append({"role": "assistant", "content": text_of(reply["choices"][0])})
                usages.append(reply["usage"])
            turns = load.turns

    def computed_share():
        cached = sum((usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0 for usage in usages)
        return 1 - cached / sum(usage["prompt_tokens"] for usage in usages)

    with ThreadPoolExecutor(load.users) as pool:
        users = [pool.submit(user, number) for number in range(load.users)]
        try:
            time.sleep(WARM_SECONDS)
            usages.clear()
            yield computed_share
        finally:
            stop.set()
        for each in users:
            each.result()


@contextmanager
def sglang_router(engines, folder):
    port, metrics = Port(), Port()
    port.release()
    metrics.release()
    options = f"--host 127.0.0.1 --port {port.number} --prometheus-host 127.0.0.1 --prometheus-port {metrics.number} --log-level error"
    command = [str(other_router("sglang-router")), "launch", *options.split(), "--worker-urls", *engines]
    router, url = Process("sglang-router", command, folder), f"http://{port}"
    try:
        body = {"model": MODEL, "prompt": "a", "max_tokens": 1}
        wait_until("sglang-router to serve", lambda: client.post(f"{url}/v1/completions", body).status == 200, ignore=(OSError,))
        yield url
    finally:
        router.kill()


@pytest.mark.soak
@pytest.mark.part("paced-routers")
@pytest.mark.full(but=["agent-vllm-sglang_router", "chat-sglang-round_robin", "unique-vllm-round_robin"])
@pytest.mark.parametrize("router", ["round_robin", "sglang_router"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", LOADS)
def test_predicted_saving_is_within_ten_points(name, kind, router, tmp_path):
    with Fleet(kind, [deployment("llama-70b-fp8-4xh100", capacity_tokens=20_000)] * 3, tmp_path) as fleet:
        engines = [engine.url for engine in fleet.engines]
        command = [cairn_binary(), "survey", "--engine", ",".join(engines), "--duration", f"{SECONDS}s", "--json"]
        with ExitStack() as stack:
            urls = engines if router == "round_robin" else [stack.enter_context(sglang_router(engines, tmp_path))]
            with running(LOADS[name], urls, router) as computed_share:
                pool, before = json.loads(subprocess.check_output(command))["pools"][0], computed_share()
        with running(LOADS[name], [fleet.url], "Cairn") as computed_share:
            time.sleep(SECONDS)
            after = computed_share()
    predicted, saved = pool["routing"], 1 - after / before
    print(
        f"\n{kind}, {name}, {router}: predicted {predicted['share']:.0%} ({predicted['low']:.0%} to {predicted['high']:.0%}), "
        f"saved {saved:.0%}; understood {pool['understood']:.0%}, {pool['prefill_s']:.1f} s for {pool['computed_tokens']} tokens"
    )
    assert abs(predicted["share"] - saved) <= 0.1
