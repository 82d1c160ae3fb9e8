"""Tests disaggregated requests: prefill and decode on separate engines give the same text as one engine, belong to one trace, and end early
if the client or an engine is gone (`split_endings.py`).

Two real vLLM engines transfer KV blocks over NIXL. The router disaggregates a request if the decode engine is busy with another prompt, so the
test sends one first. It aborts it once the request is being computed, so that the compared text comes from batches without other requests.
JAEGER_BIN is the program of Jaeger, in which the traces are checked.
"""

import concurrent.futures
import json
import os

import pytest
import split_endings
from load import tokens
from processes import HERE, MODEL, Cluster, Engine, Process, call, call_json, free_ports, wait_until

LENGTHS = (5_500, 6_500, 7_500)
ATTEMPTS = 5


def engine(name, directory, role):
    """Starts an engine that can send and receive KV blocks."""
    transfer = {"kv_connector": "NixlConnector", "kv_role": "kv_both", "kv_buffer_device": "cpu"}
    side = {"VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1", "VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_ports(1)[0])}
    # An engine frees the blocks of a cancelled request after its current step, which takes seconds with long steps on a CPU.
    steps = ["--max-num-batched-tokens", "1024"]
    started = Engine(name, directory, arguments=["--kv-transfer-config", json.dumps(transfer), *steps], env=side)
    started.role = role
    return started


def followed(engines):
    return [f'\n[[engine]]\nurl = "{e.url}"\nrole = "{e.role}"\n' for e in engines]


def spans(query, trace_id):
    found = call_json(f"{query}/api/traces/{trace_id}")["data"]
    return [span["operationName"] for span in found[0]["spans"]] if found else []


def disaggregate(url, engines, body, headers):
    """Sends a request while the decode engine computes another prompt, and returns its response."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        with split_endings.busy(url):
            sent = pool.submit(call, url + "/v1/completions", body, headers)
            wait_until("an engine to start the request", lambda: sent.done() or at_work(engines) > 1)
        return sent.result()


def at_work(engines):
    return sum(e.metric(f"vllm:num_requests_{state}") for e in engines for state in ("running", "waiting"))


def check(n, length, engines, url):
    """Tests a prompt of `length` tokens and returns its trace id. Retries with another prompt if the router didn't disaggregate the
    request, which happens until it has measured the engines' speeds."""
    for attempt in range(ATTEMPTS):
        body = {"model": MODEL, "prompt": tokens(900 + 10 * n + attempt, length), "max_tokens": 16, "temperature": 0, "ignore_eos": True}
        trace_id = f"{0xA4000 + 16 * n + attempt:032x}"
        status, _, response = disaggregate(url, engines, body, {"traceparent": f"00-{trace_id}-00000000000000a4-01"})
        assert status == 200, response
        text = json.loads(response)["choices"][0]["text"]
        plan = next(d for d in call_json(url + "/cairn/decisions?limit=10")["decisions"] if d["trace_id"] == trace_id)
        if not plan["decode"]:
            print(f"{length} tokens: {plan['reason']}", flush=True)
            continue
        call_json(engines[0].url + "/reset_prefix_cache", b"", method="POST")
        single = call_json(engines[0].url + "/v1/completions", body)["choices"][0]["text"]
        assert text == single
        return trace_id
    pytest.fail(f"{length} tokens: the router disaggregated none of {ATTEMPTS} requests")


def transferred(engine):
    """Number of prompt tokens that the engine received from another one."""
    lines = call(engine.url + "/metrics")[2].decode().splitlines()
    own = [line for line in lines if line.startswith("vllm:prompt_tokens_by_source_total") and "external_kv_transfer" in line]
    return sum(float(line.rsplit(" ", 1)[1]) for line in own)


@pytest.fixture(scope="module")
def jaeger(start, tmp_path_factory):
    """Jaeger's URLs by protocol, if it is installed."""
    if not os.environ.get("JAEGER_BIN"):
        return {}
    ports = dict(zip(("HTTP", "GRPC", "OTLP"), free_ports(3), strict=True))
    env = os.environ | {f"JAEGER_{name}_PORT": str(port) for name, port in ports.items()}
    start(Process("jaeger", [env["JAEGER_BIN"], "--config", HERE / "jaeger.yaml"], tmp_path_factory.mktemp("jaeger"), env))
    return {name: f"http://127.0.0.1:{port}" for name, port in ports.items()}


@pytest.fixture(scope="module")
def cluster(start, tmp_path_factory, jaeger):
    engines = [start(engine(role, tmp_path_factory.mktemp(role), role)) for role in ("prefill", "decode")]
    settings = {"otlp": jaeger.get("OTLP", ""), "router_extra": "split = true", "agent_engines": followed(engines)}
    return start(Cluster([each.wait() for each in engines], routers=1, **settings)).wait()


@pytest.fixture(scope="module")
def trace_ids(cluster):
    return [check(n, length, cluster.engines, cluster.router_urls[0]) for n, length in enumerate(LENGTHS)]


def test_transferred_prompts_give_the_same_text(cluster, trace_ids):
    assert transferred(cluster.engines[1]) >= sum(LENGTHS) - len(LENGTHS) * 64


@pytest.mark.skipif(not os.environ.get("JAEGER_BIN"), reason="set JAEGER_BIN")
def test_prefill_and_decode_are_in_one_trace(jaeger, trace_ids):
    def has_both(trace_id):
        return {"prefill", "decode"} <= {name.split(".")[-1] for name in spans(jaeger["HTTP"], trace_id)}

    wait_until("the traces in Jaeger", lambda: all(map(has_both, trace_ids)))


@pytest.mark.parametrize("ending", split_endings.ALL)
def test_early_end_frees_all_blocks(cluster, trace_ids, ending):
    for each in cluster.engines:
        if not each.alive():
            each.start()
            each.wait()
    ending(cluster.wait().router_urls[0], *cluster.engines)
    left = [each for each in cluster.engines if each.alive()]
    wait_until("free caches", lambda: all(split_endings.reserved(each) < split_endings.FREE for each in left))
    assert not any(each.metric("vllm:nixl_num_kv_expired_reqs_total") for each in left), "blocks stayed reserved until their lease expired"
