"""What trainers need of a router: their routes, their aborts, and routing by the token ids that they send."""

import json
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from client import get, post, send
from faulty_engine import CHAT, answer, body
from mock_engine import CUT, MockEngine, Reply, events, sglang
from predictions import tokens
from processes import metric
from testkit import HANG_SECONDS, Port, cairn_binary

ON = {"enabled": True}
TOKENS = "/inference/v1/generate"


def listed(router):
    return {worker["url"]: worker["id"] for worker in get(f"{router.url}/workers").json()["workers"]}


def test_trainer_registers_lists_and_removes_engines(today):
    router, (prefill, decode) = today.router([], training=ON), (sglang(), sglang())
    for _ in range(2):
        assert post(f"{router.url}/workers", {"url": prefill.url, "worker_type": "prefill", "bootstrap_port": 9_001}).status == 200
        assert post(f"{router.url}/workers", {"url": decode.url + "/", "worker_type": "decode"}).status == 200
    assert router.complete({"prompt": tokens(1, 100)}).status == 200 and decode.completions()[0].json()["bootstrap_port"] == 9_001
    assert post(f"{router.url}/finish_session?session_id=x", {}).status == 200
    one = f"{router.url}/workers/{listed(router)[prefill.url]}"
    assert [send("DELETE", one).status for _ in range(2)] == [200, 404] and list(listed(router)) == [decode.url]


def test_engine_is_registered_once_and_the_router_never(today):
    router, engine = today.router([], training=ON), sglang()
    urls = [engine.url + "/v1", engine.url.replace("127.0.0.1", "localhost"), router.url]
    assert [post(f"{router.url}/workers", {"url": url}).status for url in urls] == [200, 200, 400] and list(listed(router)) == [engine.url]


def test_requests_without_a_model_survive_changes_of_the_engines(today):
    router, engines, absent = today.router([], training=ON), [sglang(), sglang()], Port()
    assert router.complete({"prompt": [7]}).status == 503
    for url in (engines[0].url, engines[1].url, f"http://{absent}"):
        assert post(f"{router.url}/workers", {"url": url}).status == 200
    engines[0].models = {"/weights/2": None, "m": None}
    assert router.complete({"model": "/weights/2", "prompt": [7]}).status == router.complete({"prompt": [7]}).status == 200
    assert [worker["pool"] for worker in router.status()["workers"]] == ["", "m", "m"]


def test_only_named_networks_register_and_are_contacted(today):
    engine, other = sglang(), ["127.0.9.0/24"]
    refusals = [({}, 404), (ON | {"caller_networks": other}, 403), (ON | {"engine_networks": other}, 403)]
    for training, status in refusals:
        assert post(today.router([MockEngine()], training=training).url + "/workers", {"url": engine.url}).status == status
    workers = today.router([], training=ON).url + "/workers"
    for header in ("origin", "x-forwarded-for"):
        assert post(workers, {"url": engine.url}, {header: "a"}).status == 403
    urls = [None, 7, "", "http://engine.invalid:1", engine.url + "/path", engine.url + "?a", engine.url.replace("//", "//user@")]
    for wrong in [*({"url": url} for url in urls), {"worker_type": "encoder"}, {"bootstrap_port": 70_000}]:
        assert post(workers, {"url": engine.url} | wrong).json()["error"]["param"] == next(iter(wrong))
    assert not engine.seen


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("", "--caller-network"),
        ("--caller-network=10.0.0.0/8", "--engine-network"),
        ("--caller-network=10.0.0.0/33", "is not a network"),
        ("--caller-network=10.0.0.0/8 --engine-network=10.0.0.1", "is valid"),
    ],
)
def test_other_hosts_need_both_networks(flags, said):
    command = [cairn_binary(), "router", "--training", "--listen=0.0.0.0:8080", "--check-config", *flags.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert said in done.stdout + done.stderr and (done.returncode == 0) == (said == "is valid")


class Step:
    """Twelve rollouts for two engines with one slot each. Those that run end when the test says."""

    def __init__(self, bed):
        self.engines, self.started, self.clients = [self.engine(), self.engine()], [], ThreadPoolExecutor(20)
        self.bed, self.router = bed, bed.router(self.engines, training=ON)
        self.responses = [self.send("/generate", {"rid": f"{number:02}", "input_ids": tokens(number, 300)}) for number in range(12)]
        self.wait_for(12)

    def engine(self):
        def generate(request):
            if engine.ends.is_set():
                return Reply(200, {"text": "a", "meta_info": {"finish_reason": {"type": "stop"}}})
            self.started.append(request.json()["rid"])
            engine.ends.wait(HANG_SECONDS)
            if engine.reason == "death":
                return CUT
            return Reply(200, {"text": "a", "meta_info": {"finish_reason": {"type": engine.reason}}})

        engine = sglang(max_running_requests=1)
        engine.ends, engine.reason = threading.Event(), "abort"
        engine.routes |= {"/generate": generate, "/abort_request": lambda _: Reply(), "/health_generate": lambda _: Reply()}
        return engine

    def send(self, path, request):
        return self.clients.submit(post, self.router.url + path, request)

    def wait_for(self, count):
        self.bed.eventually("all have arrived", 0, lambda: metric(self.router.url, "cairn_router_in_flight") == count)
        time.sleep(1)

    def reasons(self):
        return [each.result().json()["meta_info"]["finish_reason"]["type"] for each in self.responses]


def test_abort_on_all_engines_ends_waiting_requests(today):
    step, ids = Step(today), tokens(99, 900)
    others = [step.send(TOKENS, {"token_ids": ids}), step.send("/v1/completions", {"prompt": ids, "stream": True})]
    batch = step.send("/generate", {"input_ids": [ids, ids]})
    step.wait_for(15)
    for engine in step.engines:
        engine.ends.set()
    assert step.reasons() == ["abort"] * 12 and len(step.started) < 12 and len(batch.result().json()) == 2
    assert all(b'"finish_reason":"abort"' in each.result().body for each in others) and others[1].result().body.endswith(b"[DONE]\n\n")
    assert b'"stop"' in step.send("/generate", {"input_ids": ids}).result().body


def test_abort_includes_the_requests_of_an_engine_that_dies_during_it(today):
    step = Step(today)
    step.engines[0].ends.set()
    today.eventually("the abort has begun", 0, lambda: any(each.done() for each in step.responses))
    step.engines[1].reason = "death"
    step.engines[1].ends.set()
    assert step.reasons() == ["abort"] * 12


def test_abort_waits_for_an_engine_in_a_long_step(today):
    step = Step(today)
    first, late = step.engines
    late.routes["/health_generate"] = lambda _: late.ends.wait(HANG_SECONDS) and Reply()
    time.sleep(0.5)
    first.ends.set()
    time.sleep(4)
    late.ends.set()
    assert step.reasons() == ["abort"] * 12


def test_abort_at_the_router_reaches_removed_engines(today):
    step = Step(today)
    for engine in step.engines:
        engine.routes["/abort_request"] = lambda _, own=engine: own.ends.set() or Reply()
    assert send("DELETE", f"{step.router.url}/workers/{listed(step.router)[step.engines[0].url]}").status == 200
    assert post(f"{step.router.url}/abort_request", {"abort_all": True}).status == 200
    assert step.engines[0].ends.is_set() and step.reasons() == ["abort"] * 12


def test_abort_of_one_request_or_engine_spares_the_others(today):
    step = Step(today)
    waiting = next(number for number in range(12) if f"{number:02}" not in step.started)
    assert post(f"{step.router.url}/abort_request", {"rid": f"{waiting:02}"}).status == 200
    assert step.responses[waiting].result().json()["meta_info"]["id"] == f"{waiting:02}"
    aborted = 1 + sum(request.path == "/generate" for request in step.engines[0].seen)
    step.engines[0].ends.set()
    today.eventually("the queue goes on", 0, lambda: sum(each.done() for each in step.responses) > aborted)
    step.engines[1].reason = "stop"
    step.engines[1].ends.set()
    assert step.reasons().count("abort") == aborted


def test_abort_ends_the_waiting_requests_whose_ids_begin_with_it(today):
    step, ids = Step(today), tokens(99, 300)
    ended = [step.send("/generate", {"rid": rid, "input_ids": ids}) for rid in ("step3-", "step3-a")]
    ended.append(step.send("/generate", {"rid": ["step3-b", "step3-c"], "input_ids": [ids, ids]}))
    spared = [step.send("/generate", {"rid": rid, "input_ids": ids}) for rid in ("step3", "step30-a", ["step3-d", "step4-a"])]
    step.wait_for(18)
    assert post(f"{step.router.url}/abort_request", {"rid": "step3-"}).status == 200
    assert all(b'"abort"' in each.result().body for each in ended)
    spared.append(step.send("/generate", {"rid": "step3-later", "input_ids": ids}))
    for engine in step.engines:
        engine.reason = "stop"
        engine.ends.set()
    assert all(b'"stop"' in each.result().body for each in spared + step.responses)


@pytest.mark.parametrize(
    ("path", "field", "salt"),
    [
        (TOKENS, "token_ids", "cache_salt"),
        ("/skyrl/v1/generate", "token_ids", "cache_salt"),
        ("/generate", "input_ids", "extra_key"),
        (CHAT, "input_ids", "extra_key"),
    ],
)
def test_token_ids_are_routed_by_their_cache(today, path, field, salt):
    router = today.router([MockEngine(owner="vllm" if field == "token_ids" else "sglang", routes={path: answer}) for _ in range(4)])

    def turn(ids, version):
        response = post(router.url + path, body(CHAT, "a") | {field: ids, salt: version}, {"x-cairn-debug": "1"})
        return response.headers["x-cairn-worker"], response.headers["x-cairn-overlap"]

    for rollout in range(4):
        ids = tokens(rollout, 2_500)
        worker, _ = turn(ids[:2_048], "v1")
        assert turn(ids, "v1") == (worker, "2048") and turn(ids, "v2")[1] == "0"


def test_misses_within_a_batch_do_not_lower_later_predictions(today):
    together = threading.Barrier(8)

    def generate(_):
        together.wait(HANG_SECONDS)
        return Reply(200, {"text": "a", "meta_info": {"prompt_tokens": 0, "completion_tokens": 1, "cached_tokens": 0}})

    router = today.router([MockEngine(routes={"/v1/completions": generate})], queue={"enabled": False})
    request = {"prompt": tokens(1, 2_049), "stream": True}
    router.complete_all([request] * 8, 0)
    time.sleep(2.5)
    assert router.explain(request)["candidates"][0]["new_tokens"] == 1


@pytest.mark.parametrize("is_streamed", [False, True])
def test_long_answers_keep_their_usage_and_their_abort(today, is_streamed):
    def generate(request):
        meta = {"finish_reason": {"type": request.json()["rid"]}, "prompt_tokens": 300, "output_token_logprobs": [[-0.5, 9, None]] * 60_000}
        whole = {"text": "a", "meta_info": meta | {"completion_tokens": 60_000, "cached_tokens": 256, "routed_experts": "A" * 2_000_000}}
        return events(whole) if is_streamed else Reply(200, json.dumps(whole))

    router = today.router([MockEngine(owner="sglang", routes={"/generate": generate})], training={"enabled": True})
    for reason in ("length", "abort"):
        assert post(f"{router.url}/generate", {"input_ids": tokens(1, 300), "rid": reason, "stream": is_streamed}).status == 200
    assert metric(router.url, "cairn_router_cached_tokens_total") == 256
    assert b'streams_ended_total{reason="aborted"} 1' in get(f"{router.url}/metrics").body


def test_paused_engine_still_detokenizes(today):
    engine = MockEngine()
    # A request that arrives after the pause's limit waits as for a pool without engines.
    router = today.router([engine], training=ON, queue={"wait_for_pause_ms": 500, "wait_for_engine_ms": 500})
    engine.routes["/detokenize"] = lambda _: Reply(200, {"prompt": "a"})
    engine.routes["/is_paused"] = lambda _: Reply(200, {"is_paused": True})
    today.eventually("the router notices", 10, lambda: not router.reaches([engine]))
    assert post(f"{router.url}/detokenize", {"model": "m", "tokens": [7]}).json() == {"prompt": "a"}
    assert router.complete({"prompt": [7]}).status == 503


def test_router_reads_the_load_of_each_rank_itself(today):
    ranks, single = sglang(dp_size=2), MockEngine()
    loads = [{"dp_rank": rank, "num_running_reqs": 3, "num_waiting_reqs": 1, "token_usage": (rank + 1) / 4} for rank in (1, 0)]
    ranks.intercept = lambda request: Reply(200, {"loads": loads}) if request.path.startswith("/v1/loads") else None
    single.routes["/metrics"] = lambda _: Reply(200, "vllm:num_requests_running 2\nvllm:num_requests_waiting 0\nvllm:kv_cache_usage_perc 1")
    fleet = today.router([ranks, single], training=ON).url + "/cairn/fleet"
    today.eventually("all are read", 0, lambda: [worker["kv_usage"] for worker in get(fleet).json()["workers"]] == [0.25, 0.5, 1])
