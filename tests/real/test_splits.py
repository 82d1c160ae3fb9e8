"""Tests disaggregated requests: prefill and decode on separate engines give the same text as one engine, belong to one trace, and end early
if the client or an engine is gone (`split_endings.py`).

Two real vLLM engines transfer KV blocks over NIXL or Mooncake, in the roles that the manual recommends, or in NIXL's deprecated `kv_both`.
The router disaggregates a request if the decode engine is busy with another prompt, so the test sends one first.
It aborts it once the request is being computed, so that the compared text comes from batches without other requests.
JAEGER_BIN is the program of Jaeger, in which the traces are checked.
"""

import concurrent.futures
import contextlib
import json
import os
import random
import uuid

import pytest
import split_endings
import testkit
from engine_commands import documented
from load import tokens
from paced_engines import vllm_release
from processes import BLOCK, HERE, MODEL, Cluster, Engine, Process, call, call_json, free_ports, wait_until

pytestmark = [pytest.mark.soak, pytest.mark.part("real-newest")]

LENGTHS = (5_500, 6_500, 7_500)
ATTEMPTS = 5
MOONCAKE_DIR = os.environ.get("CAIRN_MOONCAKE_DIR") or str(testkit.CACHE / "mooncake")
ROLES = {"prefill": "kv_producer", "decode": "kv_consumer"}
SET_UPS = [
    pytest.param(("NixlConnector", ROLES), id="nixl"),
    # Usually only for the tests without further parameters.
    pytest.param(("NixlConnector", dict.fromkeys(ROLES, "kv_both")), id="kv_both", marks=pytest.mark.full(but=["kv_both"])),
    pytest.param(("MooncakeConnector", ROLES), id="mooncake")]


def transfer_config(connector, role, kv_role):
    transfer = {"kv_connector": connector, "kv_role": kv_role, "kv_buffer_device": "cpu"}
    return transfer | ({"kv_load_failure_policy": "recompute"} if role == "decode" else {})


def engine(transfer, directory, role, jaeger, **sizes):
    """Starts an engine that sends or receives KV blocks."""
    [port], start_env, settings = free_ports(1), {}, f'role = "{role}"\n'
    env = {"VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1", "VLLM_NIXL_SIDE_CHANNEL_PORT": str(port)}
    if transfer["kv_connector"] == "MooncakeConnector":
        if not os.path.isdir(MOONCAKE_DIR):
            pytest.skip("Mooncake isn't installed: run tests/real/setup_mooncake.sh")
        transfer |= {"kv_connector_module_path": "mooncake_on_cpu", "kv_connector_extra_config": {"mooncake_protocol": "tcp"}}
        env, start_env = {"VLLM_MOONCAKE_BOOTSTRAP_PORT": str(port)}, {"PYTHONPATH": MOONCAKE_DIR}
        settings += f'bootstrap = "127.0.0.1:{port}"\n' * (role == "prefill")
    # An engine frees the blocks of a cancelled request after its current step, which takes seconds with long steps on a CPU.
    steps = ["--max-num-batched-tokens", "1024"]
    arguments = ["--kv-transfer-config", json.dumps(transfer), *steps]
    if jaeger:
        arguments += ["--otlp-traces-endpoint", jaeger["OTLP"]]
        env |= {"OTEL_SERVICE_NAME": role, "OTEL_BSP_SCHEDULE_DELAY": "200"}
    started = Engine(role, directory, seqs=split_endings.SLOTS, arguments=arguments, env=env, start_env=start_env, **sizes)
    started.section = f'\n[[engine]]\nurl = "{started.url}"\n{settings}'
    return started


def root_of_whole_trace(jaeger, trace_id):
    """Waits until each half of a request has the span of its engine below it. Returns the attributes of the root span."""

    def whole():
        [trace] = call_json(f"{jaeger['HTTP']}/api/traces/{trace_id}")["data"]
        names = {span["spanID"]: span["operationName"] for span in trace["spans"]}
        calls = {
            (names.get(parent["spanID"]), trace["processes"][span["processID"]]["serviceName"], span["operationName"])
            for span in trace["spans"] for parent in span["references"]}
        wanted = {call for role in ROLES for call in [("router.request", "cairn-router", role), (role, role, "llm_request")]}
        return wanted <= calls and trace["spans"]

    [root] = (span for span in wait_until("the whole trace in Jaeger", whole) if span["operationName"] == "router.request")
    return {tag["key"]: tag["value"] for tag in root["tags"]}


def disaggregate(url, path, engines, body, headers):
    """Sends a request while the decode engine computes another prompt, and returns its response."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        with split_endings.busy(url):
            sent = pool.submit(call, url + path, body, headers)
            wait_until("an engine to start the request", lambda: sent.done() or at_work(engines) > 1)
        return sent.result()


def at_work(engines):
    return sum(e.metric(f"vllm:num_requests_{state}") for e in engines for state in ("running", "waiting"))


def request_of(path, seed, length):
    """A request with a new prompt of about `length` tokens."""
    common = {"model": MODEL, "temperature": 0}
    if path == "/v1/completions":
        return common | {"prompt": tokens(seed, length), "max_tokens": 16, "ignore_eos": True}
    text = " ".join(random.Random(seed).choices(["the", "of", "and", "in", "is", "to", "for", "if"], k=length))
    if path == "/v1/responses":
        return common | {"input": text, "max_output_tokens": 16}
    return common | {"messages": [{"role": "user", "content": text}], "max_tokens": 16}


def text_of(response):
    message = response["output"][0] if "output" in response else response
    return (message.get("choices") or message["content"])[0]["text"]


def text_of_stream(response):
    """The text of a complete stream of `/v1/messages` or `/v1/responses`."""
    events = [json.loads(line[5:]) for line in response.splitlines() if line.startswith(b"data: {")]
    assert events[-1]["type"] in ("message_stop", "response.completed", "response.incomplete"), events[-1]
    deltas = [event["delta"] for event in events if event["type"] in ("content_block_delta", "response.output_text.delta")]
    return "".join(delta if isinstance(delta, str) else delta["text"] for delta in deltas)


def restart_router(cluster):
    cluster.routers[0].stop()
    cluster.routers[0].start()
    cluster.wait()


def check(n, length, cluster, path="/v1/completions", stream=False):
    """Tests a prompt of `length` tokens and returns its trace id.

    On a busy CPU, the router may have learned that the prefill engine or the path is slow, and avoid it until its next probe. The
    test then repeats with a new router and another prompt. The simulations `roles` and `paths` test the way back."""
    engines, url = cluster.engines, cluster.router_urls[0]
    for attempt in range(ATTEMPTS):
        body = request_of(path, 900 + 10 * n + attempt, length) | {"stream": stream}
        trace_id = uuid.uuid4().hex
        status, _, response = disaggregate(url, path, engines, body, {"traceparent": f"00-{trace_id}-00000000000000a4-01"})
        assert status == 200, response
        plan = next(d for d in call_json(url + "/cairn/decisions?limit=10")["decisions"] if d["trace_id"] == trace_id)
        if not plan["decode"]:
            print(f"{length} tokens: {plan['reason']}", flush=True)
            restart_router(cluster)
            continue
        call_json(engines[0].url + "/reset_prefix_cache", b"", method="POST")
        split, whole = (
            text_of_stream(each) if stream else text_of(json.loads(each)) for each in (response, call(engines[0].url + path, body)[2]))
        assert split and split == whole
        return trace_id
    pytest.fail(f"{length} tokens: the router disaggregated none of {ATTEMPTS} requests")


def transferred(engine):
    """Number of prompt tokens that the engine received from another one."""
    lines = call(engine.url + "/metrics")[2].decode().splitlines()
    own = [line for line in lines if line.startswith("vllm:prompt_tokens_by_source_total") and "external_kv_transfer" in line]
    return sum(float(line.rsplit(" ", 1)[1]) for line in own)


def version_of(engine):
    return tuple(map(int, call_json(engine.url + "/version")["version"].split(".")[:2]))


@pytest.fixture(scope="module")
def jaeger(start, tmp_path_factory):
    """Jaeger's URLs by protocol, if it is installed."""
    if not os.environ.get("JAEGER_BIN"):
        return {}
    ports = dict(zip(("HTTP", "GRPC", "OTLP"), free_ports(3), strict=True))
    env = os.environ | {f"JAEGER_{name}_PORT": str(port) for name, port in ports.items()}
    start(Process("jaeger", [env["JAEGER_BIN"], "--config", HERE / "jaeger.yaml"], tmp_path_factory.mktemp("jaeger"), env))
    return {name: f"http://127.0.0.1:{port}" for name, port in ports.items()}


@pytest.fixture(scope="module", params=SET_UPS)
def cluster(request, tmp_path_factory, jaeger):
    def start(process):
        request.addfinalizer(process.stop)
        return process

    connector, roles = request.param
    transfers = {role: transfer_config(connector, role, kv_role) for role, kv_role in roles.items()}
    return start_pair(transfers, start, tmp_path_factory, jaeger)


def start_pair(transfers, start, tmp_path_factory, jaeger, **sizes):
    engines = [start(engine(transfer, tmp_path_factory.mktemp(role), role, jaeger, **sizes)) for role, transfer in transfers.items()]
    settings = {"otlp": jaeger.get("OTLP", ""), "router_extra": "disaggregation = true"}
    settings |= {"agent_engines": [each.section for each in engines]}
    return start(Cluster([each.wait() for each in engines], routers=1, **settings)).wait()


@pytest.fixture(scope="module")
def trace_ids(cluster):
    return [check(n, length, cluster) for n, length in enumerate(LENGTHS)]


def test_transferred_prompts_give_the_same_text(cluster, trace_ids):
    assert transferred(cluster.engines[1]) >= sum(LENGTHS) - len(LENGTHS) * 64


@pytest.mark.parametrize(("n", "path", "stream"), [
    (3, "/v1/messages", True),
    (4, "/v1/responses", True),
    (5, "/v1/messages", False),
    (6, "/v1/responses", False)])
def test_requests_of_coding_agents_are_split(cluster, trace_ids, n, path, stream):
    before = transferred(cluster.engines[1])
    check(n, LENGTHS[0], cluster, path, stream)
    assert transferred(cluster.engines[1]) - before >= LENGTHS[0] - 64


def test_usage_has_the_cache_hit_of_the_prefill_engine(cluster, trace_ids):
    url, prefill = cluster.router_urls[0], cluster.engines[0]
    for attempt in range(ATTEMPTS):
        body, request_id = request_of("/v1/completions", 800 + attempt, LENGTHS[0]), f"usage-{attempt}"
        call_json(prefill.url + "/v1/completions", body | {"prompt": body["prompt"][: split_endings.PREFIX], "max_tokens": 1})
        usage = json.loads(disaggregate(url, "/v1/completions", cluster.engines, body, {"x-request-id": request_id})[2])["usage"]
        if call_json(f"{url}/cairn/decisions?request_id={request_id}")["decisions"][0]["decode"]:
            assert (usage["prompt_tokens"], usage["prompt_tokens_details"]["cached_tokens"]) == (LENGTHS[0], split_endings.PREFIX)
            return
        restart_router(cluster)
    pytest.fail(f"the router disaggregated none of {ATTEMPTS} requests")


def test_decode_engine_computes_a_prompt_itself(cluster):
    decode = cluster.engines[1]
    # Two choices are never split.
    body, before = request_of("/v1/completions", 1, 200) | {"n": 2, "temperature": 1}, transferred(decode)
    status, headers, response = call(cluster.router_urls[0] + "/v1/completions", body, {"x-cairn-debug": "1"})
    assert (status, headers["x-cairn-worker"], transferred(decode)) == (200, f"{decode.url}#0", before)
    assert json.loads(response)["usage"]["completion_tokens"] == 32


@pytest.mark.skipif(not os.environ.get("JAEGER_BIN"), reason="set JAEGER_BIN")
def test_prefill_and_decode_are_in_one_trace(jaeger, trace_ids):
    for trace_id, length in zip(trace_ids, LENGTHS, strict=True):
        assert root_of_whole_trace(jaeger, trace_id)["gen_ai.usage.input_tokens"] == length


@pytest.mark.skipif(not os.environ.get("JAEGER_BIN"), reason="set JAEGER_BIN")
def test_trace_shows_a_hit_on_the_prefill_engine(jaeger, cluster, trace_ids):
    cluster.routers[0].stop()
    cluster.routers[0].start()
    request = split_endings.start(cluster.wait().router_urls[0], cluster.engines[0], max_tokens=4)
    assert hit_in_trace(jaeger, request) == ("gpu", split_endings.PREFIX)


def hit_in_trace(jaeger, request):
    """Waits for the end of a disaggregated request. Returns tier and length of the hit in its trace."""
    assert request.connection.getresponse().read().endswith(b"data: [DONE]\n\n")
    root = root_of_whole_trace(jaeger, request.trace_id)
    return root["cairn.cache_tier"], root["gen_ai.usage.cache_read.input_tokens"]


@pytest.mark.parametrize("ending", [*split_endings.ALL, split_endings.prefill_killed_before_transfer])
def test_early_end_frees_all_blocks(cluster, trace_ids, ending):
    for each in cluster.engines:
        if not each.alive():
            each.start()
            each.wait()
    has_old_mooncake = "MooncakeConnector" in str(cluster.engines[1].command) and version_of(cluster.engines[1]) < (0, 36)
    if has_old_mooncake and ending is split_endings.prefill_killed_before_transfer:
        pytest.skip("an older MooncakeConnector keeps waiting for a dead prefill engine")
    # Slow transfers of earlier tests would keep the router from disaggregating.
    restart_router(cluster)
    ending(cluster.router_urls[0], *cluster.engines)
    left = [each for each in cluster.engines if each.alive()]
    wait_until("free caches", lambda: all(split_endings.reserved(each) < split_endings.FREE for each in left))
    assert not any(each.metric("vllm:nixl_num_kv_expired_reqs_total") for each in left), "blocks stayed reserved until their lease expired"


@pytest.mark.part("real")  # Its tier runs only on the oldest vLLM.
@pytest.mark.skipif(not os.environ.get("JAEGER_BIN"), reason="set JAEGER_BIN")
def test_trace_shows_a_hit_in_the_cpu_tier(jaeger, start, tmp_path_factory):
    """The engines have the manual's flags for P/D with a tier, without the directory, and what a CPU needs."""
    if vllm_release() > (0, 32):
        pytest.skip("host_offloading.py is for vLLM 0.32")
    commands = [each for each in documented() if each.place == "disaggregation.md" and "root_dir" in str(each.flags)]
    transfers = {role: json.loads(command.value("--kv-transfer-config")) for role, command in zip(ROLES, commands, strict=True)}
    for transfer in transfers.values():
        nixl, tier = transfer["kv_connector_extra_config"]["connectors"]
        transfer["kv_buffer_device"] = nixl["kv_buffer_device"] = "cpu"
        on_cpu = {"spec_name": "HostOffloadingSpec", "spec_module_path": "host_offloading", "cpu_bytes_to_use": 64 << 20}
        on_cpu |= {"block_size": BLOCK, "secondary_tiers": []}
        tier["kv_connector_extra_config"] |= on_cpu
    cluster = start_pair(transfers, start, tmp_path_factory, jaeger, kv_mib=20, one_layer=True)
    url, others = cluster.router_urls[0], contextlib.ExitStack()

    def evict():
        # The GPU cache has 10,240 tokens. A reset would also clear the tier in the index.
        for seed in range(11):
            call_json(cluster.engines[0].url + "/v1/completions", {"model": MODEL, "prompt": tokens(seed, 1_024), "max_tokens": 1})
        # A load from the tier and a transfer may cost more than a prefill on an idle decode engine.
        others.enter_context(split_endings.busy(url))

    with others:
        request = split_endings.start(url, cluster.engines[0], max_tokens=4, after_caching=evict)
    assert hit_in_trace(jaeger, request) == ("cpu", split_endings.PREFIX)
    assert transferred(cluster.engines[1]) >= split_endings.LENGTH - 64
