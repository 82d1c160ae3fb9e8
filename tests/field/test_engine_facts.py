"""Slots, roles, ranks and adapters that change while an engine runs, and refusals that end."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from client import post
from faulty_engine import CHAT, FaultyEngine, body, error
from mock_engine import MockEngine, Reply, sglang
from predictions import tokens

RANK = "x-data-parallel-rank"
TRAINING = {"enabled": True}


def slots(router):
    return [worker["max_num_seqs"] for worker in router.status()["workers"]]


def start(today, engines, has_agent, roles=(), discovery_ms=200, of_engines=(), **settings):
    """A router that learns of the engines from an agent, or a trainer's router."""
    if not has_agent:
        return today.router(engines, roles, training=TRAINING, **settings)
    sections = [{"url": engine.url, **dict(of_engines)} for engine in engines]
    today.agent(index := today.index(), sections, poll={"discovery_interval_ms": discovery_ms})
    return today.router_of(index, engines, **settings)


@pytest.mark.parametrize("has_agent", [True, False])
def test_sglang_slots_are_those_of_one_rank_and_follow_its_cap(today, has_agent):
    states = [{"effective_max_running_requests_per_dp": 8} for _ in range(4)]
    router = start(today, [sglang(attn_dp_size=4, max_running_requests=32, internal_states=states)], has_agent)
    today.eventually("each rank has its share", 0, lambda: slots(router) == [8] * 4)
    for state in states:
        state["max_running_requests_cap"] = 12
    today.eventually("the cap is read", 0, lambda: slots(router) == [3] * 4)


def test_trainers_router_reads_the_slots_in_development_mode(today):
    router = today.router([today.engine(server_info=True, scheduler={"max_num_seqs": 6})], training=TRAINING)
    today.eventually("the slots are read", 0, lambda: slots(router) == [6])


def test_trainers_router_learns_the_slots_from_rollouts(today):
    router = today.router([today.engine(scheduler={"max_num_seqs": 4}, timing={"speed": 1.0})], training=TRAINING)
    assert slots(router) == [None]
    done = threading.Event()

    def roll_out(number):
        while not done.is_set():
            router.complete({"model": "m", "prompt": tokens(number, 20), "max_tokens": 100 + 10 * number, "ignore_eos": True})

    with ThreadPoolExecutor(8) as clients:
        clients.map(roll_out, range(8))
        try:
            today.eventually("the slots show", 0, lambda: slots(router) == [4])
        finally:
            done.set()


@pytest.mark.parametrize("has_agent", [True, False])
def test_splits_follow_a_role_switch(today, has_agent):
    def half(role, port):
        engine = sglang(disaggregation_mode=role, disaggregation_bootstrap_port=port, attn_dp_size=2)
        engine.role = role
        engine.routes["/model_info"] = lambda _: Reply(200, {"model_path": "/models/m", "disaggregation_mode": engine.role})
        return engine

    first, second = engines = [half("prefill", 9001), half("decode", 9002)]
    # The agent never reads the switch. It registers a decode engine's ranks and domain in place of a bootstrap address.
    router = start(today, engines, has_agent, ["prefill", "decode"], discovery_ms=600_000, of_engines={"transfer_domain": "a"})

    def bootstrap_address():
        """That of the prefill engine, as both engines get it."""
        if router.complete({"model": "m", "prompt": tokens(1, 600)}).status != 200:
            return None
        sent = [request.json() for engine in engines for request in engine.completions()[-1:]]
        return {(half["bootstrap_host"], half["bootstrap_port"]) for half in sent}

    today.eventually("the first engine prefills", 0, lambda: bootstrap_address() == {("127.0.0.1", 9001)})
    first.role, second.role = "decode", "prefill"
    today.eventually("the second engine prefills", 0, lambda: bootstrap_address() == {("127.0.0.1", 9002)})


@pytest.mark.parametrize("has_agent", [True, False])
def test_ranks_that_leave_and_return_are_used_again(today, has_agent):
    def fault(engine, request):
        rank = request.headers[RANK]
        return error(400, f"data_parallel_rank {rank} is out of range [0, {engine.size}).") if int(rank or 0) >= engine.size else None

    engine = FaultyEngine(fault)
    engine.size = 4
    # Removed ranks stay on this page, so only the refusals show the change.
    engine.routes["/metrics"] = lambda _: Reply(200, "".join(f'vllm:num_requests_running{{engine="{rank}"}} 0\n' for rank in range(4)))
    router = start(today, [engine], has_agent, policy="round-robin")

    def addressed():
        engine.seen.clear()
        assert [post(router.url + CHAT, body(CHAT, "text")).status for _ in range(8)] == [200] * 8
        return {request.headers[RANK] for request in engine.seen if request.path == CHAT}

    today.eventually("all ranks work", 0, lambda: addressed() == set("0123"))
    engine.size = 2
    assert addressed() == {"0", "1", None}
    engine.size = 4
    today.eventually("all ranks work again", 0, lambda: addressed() == set("0123"), pause=0.5)
    assert not [found for found in router.status()["findings"] if found["check"] == "edit_refused"]


class Resolving(MockEngine):
    """vLLM with a LoRA resolver that finds the names in `stored`."""

    def __init__(self, *stored, base="m", key=None, load_seconds=0.0):
        super().__init__(base)
        self.stored, self.base, self.key, self.load_seconds = set(stored), base, key, load_seconds
        self.asked = []

    def intercept(self, request):
        if self.key and request.path.startswith("/v1") and request.headers["authorization"] != f"Bearer {self.key}":
            return Reply(401, {"error": "Unauthorized"})
        if request.path != "/v1/completions" or (name := request.json()["model"]) in self.models:
            return None
        self.asked.append(name)
        if name not in self.stored:
            return self.complete(request)
        if name == "broken":
            return error(400, f"LoRA adapter '{name}' was found but could not be loaded.")
        time.sleep(self.load_seconds)
        self.models = {**self.models, name: self.base}
        return None


def status(router, name, headers=None):
    return router.complete({"model": name, "prompt": "a"}, headers).status


def test_adapter_is_loaded_at_its_first_request(today):
    engines = [Resolving("sql", "broken") for _ in range(6)]
    other = Resolving("chat", base="other")
    router = today.router([*engines, other], policy="round-robin")
    assert [status(router, name) for name in ("sql", "chat", "broken", "later", "../sql")] == [200, 200, 400, 404, 404]
    assert [request.json()["model"] for request in other.completions()] == ["chat"]
    assert not any("../sql" in engine.asked for engine in engines)
    today.eventually("all engines serve it", 0, lambda: status(router, "sql") == 200 and all(each.completions() for each in engines))
    for engine in engines:
        engine.stored.add("later")
    assert status(router, "later") == 200


def test_requests_share_the_slow_load_of_an_adapter(today):
    engine, without_resolver = Resolving("sql", load_seconds=2), Resolving()
    router = today.router([engine, without_resolver])
    with ThreadPoolExecutor(12) as clients:
        assert set(clients.map(lambda _: status(router, "sql"), range(12))) == {200}
    assert (engine.asked, without_resolver.completions()) == (["sql"], [])


def test_frozen_engine_does_not_keep_an_unknown_name_from_its_404(today):
    frozen, thawed = threading.Event(), threading.Event()

    class Freezing(Resolving):
        def intercept(self, request):
            if frozen.is_set():
                thawed.wait(60)
            return super().intercept(request)

    router = today.router([Resolving(), Freezing()])
    frozen.set()
    try:
        assert status(router, "nobody") == 404
    finally:
        thawed.set()


def test_client_without_the_engines_key_loads_no_adapter(today, tmp_path):
    (key := tmp_path / "key").write_text("secret")
    engine = Resolving("sql", key="secret")
    router = today.router([engine], engine_api_key_file=str(key), engines_check_keys=True)
    assert (status(router, "sql"), engine.asked) == (404, [])
    assert status(router, "sql", {"authorization": "Bearer secret"}) == 200
