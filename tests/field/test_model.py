"""What routers learn about their engines: slots, the cost of a batch, and who is slower than the others."""

import collections
import contextlib
import itertools
import threading
import time

import pytest
from client import get
from predictions import tokens

STEPS = {"step_base_s": 0.04, "prefill_token_s": 3.6e-5, "prefill_pair_s": 0.0, "decode_sequence_s": 0.0, "decode_context_s": 0.0}
LOADS = {"host_load_base_s": 0.001, "host_load_token_s": 1e-6, "transfer_base_s": 0.003, "transfer_token_s": 1e-6}
SLOW_STEPS = {"custom": STEPS | LOADS}
NUMBERS = itertools.count(1_000)


def request(length, output, stream=True, prefix=()):
    prompt = [*prefix, *tokens(next(NUMBERS), length)]
    return {"model": "m", "prompt": prompt, "max_tokens": output, "min_tokens": output, "ignore_eos": True, "stream": stream}


@contextlib.contextmanager
def users(router, count, body, headers=None, gap=0.0):
    """Each sends its next request after the response. They end with the router, or after the block with their last response."""
    done = threading.Event()

    def repeat():
        with contextlib.suppress(Exception):
            while not done.is_set():
                router.complete(body(), headers)

    try:
        for _ in range(count):
            threading.Thread(target=repeat, daemon=True).start()
            time.sleep(gap)
        yield
    finally:
        done.set()


def series(router, name):
    lines = get(f"{router.url}/metrics").body.decode().splitlines()
    return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if line.startswith((name + "{", name + " "))}


def served(router):
    return sum(series(router, "cairn_router_response_seconds_count").values())


def decisions(router):
    return get(f"{router.url}/cairn/decisions?limit=1000&summary=true").json()["decisions"]


def slow(router):
    return [found["worker"].partition("#")[0] for found in router.status()["findings"] if found["check"] == "slow"]


@pytest.mark.parametrize("stream", [True, False])
def test_slots_of_vllm_are_learned_so_that_a_batch_waits_in_the_router(today, stream):
    engine = today.engine(timing=SLOW_STEPS, scheduler={"max_num_seqs": 8})
    router = today.cluster([engine], queue={"classes": {"batch": 0, "chat": 1}, "trust_headers": True}, drain_grace_ms=0)
    with users(router, 48, lambda: request(100, 40, stream), {"x-cairn-class": "batch"}):
        today.eventually("the slots are known", 0, lambda: router.status()["workers"][0]["max_num_seqs"] == 8)
        today.eventually("the batch waits in the router", 0, lambda: sum(series(router, "cairn_router_queue_requests").values()) >= 34)
        today.eventually("the pool needs six engines", 0, lambda: max(series(router, "cairn_router_engines_needed").values()) >= 6)
        before = served(router)
        assert router.complete(request(100, 1), {"x-cairn-class": "chat"}).status == 200
        assert served(router) - before <= 24


def test_setting_names_the_slots(today):
    router = today.cluster([today.engine()], [{"max_num_seqs": 24}])
    assert router.status()["workers"][0]["max_num_seqs"] == 24


def test_requests_without_a_stream_do_not_wait_on_one_rank(today):
    engine = today.engine(ranks=4, timing=SLOW_STEPS, scheduler={"max_num_seqs": 8})
    router = today.cluster([engine], drain_grace_ms=0, learn_speeds=True)
    today.eventually("all ranks are known", 0, lambda: len(router.status()["workers"]) == 4)
    prefix = tokens(1, 12_000)
    with users(router, 28, lambda: request(40, 60, False, prefix), gap=0.1):
        today.eventually("all ranks work", 0, lambda: min(worker["in_flight"] for worker in router.status()["workers"]) >= 3)


def test_slower_engine_gets_fewer_requests_without_a_stream(today):
    engines = [today.engine(timing={"speed": speed}) for speed in (1.0, 1.0, 0.2)]
    router = today.cluster(engines, learn_speeds=True)
    with users(router, 4, lambda: request(2_500, 30, False)):
        today.eventually("the slow engine is found", 0, lambda: slow(router) == [engines[2].url])
        before = len(decisions(router))
        today.eventually("more requests are served", 0, lambda: len(decisions(router)) >= before + 30)
    assert sum(each["chosen"].startswith(engines[2].url) for each in decisions(router)[:30]) <= 5


def test_engine_with_long_contexts_is_not_slow_and_is_used_afterwards(today):
    timing = {"custom": STEPS | LOADS | {"step_base_s": 0.02, "prefill_token_s": 2e-5, "decode_context_s": 6e-7}}
    router = today.cluster([today.engine(timing=timing), today.engine(timing=timing)], learn_speeds=True)
    prefix = tokens(1, 30_000)
    for body in [request(500, 20), request(500, 20), request(50, 1, prefix=prefix)]:
        assert router.complete(body).status == 200
    with users(router, 3, lambda: request(50, 30, prefix=prefix)), users(router, 1, lambda: request(500, 30)):
        # Stalls of a busy machine can make an engine slow for a few responses. crates/sim/tests/it/learning.rs checks every moment.
        today.eventually("no engine is slow after 24 responses", 0, lambda: served(router) >= 24 and not slow(router))
    with users(router, 2, lambda: request(16_000, 1)):
        today.eventually("documents are served", 0, lambda: sum(each["tokens"] == 16_000 for each in decisions(router)) >= 16)
    shares = collections.Counter(each["chosen"] for each in decisions(router) if each["tokens"] == 16_000)
    assert len(shares) == 2 and min(shares.values()) >= 4


def test_demand_names_the_role_that_is_short(today):
    engines = [today.engine(timing={"speed": 0.3}) for _ in range(3)]
    router = today.cluster(engines, [{"role": role} for role in ("prefill", "decode", "decode")], drain_grace_ms=0, learn_speeds=True)

    def is_named():
        needed = series(router, "cairn_router_engines_needed_by_role")
        prefill, decode = (max((value for name, value in needed.items() if role in name), default=0) for role in ("prefill", "decode"))
        return prefill > 1.5 and decode < 2

    with users(router, 12, lambda: request(4_000, 4)):
        today.eventually("prefill engines are needed", 0, is_named)


def test_predicted_and_real_times_are_shown(today):
    router = today.cluster([today.engine(timing=SLOW_STEPS)], learn_speeds=True)
    assert router.complete(request(1_000, 6)).status == 200
    decision = today.eventually("the response has ended", 0, lambda: next(filter(lambda each: each["real"], last(router)), None))
    real = decision["real"]
    assert real["output_tokens"] == 6 and real["ttft_ms"] >= 76 and real["e2e_ms"] >= 276
    assert real["e2e_ms"] == pytest.approx(real["ttft_ms"] + 5 * real["tpot_ms"], abs=0.1)
    assert decision["predicted"]["tpot_ms"] == decision["candidates"][0]["tpot_ms"] > 0
    text = today.run("explain", "--last", "--router", router.url)
    assert "\npredicted: " in text and "\nreal: " in text
    assert len(series(router, "cairn_router_model_error_ratio")) == 2
    assert series(router, "cairn_router_tpot_seconds_count") == {'cairn_router_tpot_seconds_count{pool="m"}': 1}


def last(router):
    return get(f"{router.url}/cairn/decisions?limit=1").json()["decisions"]
