"""Whole trials against the real vllm-router. docs/trial.md has the results, which these tests print."""

import json
import subprocess
from contextlib import ExitStack

import client
import pytest
from paced_engines import ROUTERS, Engine, deployment, other_router
from roles import Process
from testbed import Testbed
from testkit import Port, cairn_binary, check_no_rejected_events, wait_until

pytestmark = [pytest.mark.soak, pytest.mark.part("paced-routers")]

# The engines of `cairn up --load`.
COSTS = {"step_base_s": 0.03, "prefill_token_s": 2.4e-4, "prefill_pair_s": 7.6e-9, "decode_sequence_s": 4e-5, "decode_context_s": 2.2e-7}
SLOS = ["--slo-ttft", "2s", "--slo-tpot", "70ms"]
# One run of `cairn bench live` can be off by this much.
BENCH_ERROR = 0.02


@pytest.fixture
def stack():
    other_router("vllm-router")
    with ExitStack() as processes:
        yield processes


@pytest.fixture
def timing(tmp_path):
    (tmp_path / "timing.json").write_text(json.dumps(COSTS | {"tokens": 48_000}))
    return tmp_path / "timing.json"


def start(stack, folder, name, *command):
    process = Process(name, list(map(str, command)), folder)
    stack.callback(process.stop)
    return process


def run(stack, *arguments):
    """Starts a long command. The returned function waits for its JSON."""
    process = stack.enter_context(subprocess.Popen([cairn_binary(), *map(str, arguments), "--json"], stdout=subprocess.PIPE))
    stack.callback(process.kill)
    return lambda: json.loads(process.communicate()[0])


def trial(stack, folder, engines, policy, rate, spare, seconds):
    """Follows switching.md. Returns the trial's report, and what the clients saw."""
    port, metrics = Port(), Port()
    for held in (port, metrics):
        stack.callback(held.release)
    options = [f"--policy={policy}", "--log-level=error", "--host=127.0.0.1", f"--port={port.number}"]
    options += ["--prometheus-host=127.0.0.1", f"--prometheus-port={metrics.number}", "--worker-urls", *engines]
    start(stack, folder, "vllm-router", other_router("vllm-router"), *options)
    old = f"http://{port}"

    def knows_all():
        return sum(bool(each["is_healthy"]) for each in client.get(f"{old}/workers").json()["workers"]) == len(engines)

    wait_until("vllm-router knows all engines", knows_all, ignore=(OSError,))
    options = ["--port=0", "--index-nodes=1", "--json", "--pass-through", old, *[f"--engine={url}" for url in engines]]
    cluster = json.loads(start(stack, folder, "up", cairn_binary(), "up", *options).first_line())
    routers = cluster["routers"]
    clients = run(stack, "bench", "chat", *[f"--url={url}" for url in routers], "--rate", rate, f"--duration={seconds * 1.1 + 5}s", *SLOS)
    options = ["--against", old, "--spare", spare, f"--duration={seconds}s", "--html", folder / "trial.html"]
    options += ["--operator-token-file", cluster["operator_token_file"]]
    report = run(stack, "trial", "--router", routers[0], *options, *SLOS)()
    print(report["sentence"], report["conclusion"], report["warnings"], report["excluded"])
    assert report["ending"]["state"] == "complete" and report["pairs_counted"] >= 8
    for agent in cluster["agents"]:
        check_no_rejected_events(agent)
    return report, clients()


@pytest.mark.full
@pytest.mark.parametrize(("policy", "engines", "spare"), [("round_robin", 4, 1), ("sticky_least_loaded", 3, 1)])
def test_trial_agrees_with_each_router_alone(stack, tmp_path, timing, policy, engines, spare):
    rate, seconds, trace = 5, 600, tmp_path / "chat.jsonl"
    subprocess.run([cairn_binary(), "bench", "chat", f"--rate={rate}", f"--duration={seconds + 60}s", "--write-trace", trace], check=True)
    bench = ["bench", "live", "--timing", timing, "--no-sizing", f"--duration={seconds + 40}s", "--warmup=40s", *SLOS]
    rival = run(stack, *bench, "--load", trace, "--engines", engines, "--compare", f"vllm-router/{policy}", "--compare-venv", ROUTERS)
    cairn = run(stack, *bench, "--trace", trace, "--engines", engines - spare, "--policies", "kv:target=2000:tpot=70:routers=2")
    bed = stack.enter_context(Testbed(cairn_binary(), cairn_binary(), tmp_path))
    urls = [bed.engine(timing={"file": str(timing)}).url for _ in range(engines)]
    report, clients = trial(stack, tmp_path, urls, policy, rate, spare, seconds)

    def attainment(result, name):
        [share] = [each["goodput"]["request_share"] for each in result()["measurements"] if each["router"].startswith(name)]
        return share

    alone = attainment(cairn, "cairn"), attainment(rival, "vllm-router")
    print(f"alone: Cairn {alone[0]:.1%}, vllm-router {alone[1]:.1%}")
    assert clients["failed"] == 0
    # A wide interval would contain anything.
    assert abs(report["all"]["cairn"]["attainment"] - alone[0]) < 0.1 and abs(report["all"]["rival"]["attainment"] - alone[1]) < 0.1
    assert report["difference"]["low"] - BENCH_ERROR <= alone[0] - alone[1] <= report["difference"]["high"] + BENCH_ERROR


def test_trial_runs_on_real_vllm(stack, tmp_path, timing):
    engines = [Engine("vllm", deployment(timing), f"engine-{number}", tmp_path) for number in range(3)]
    for engine in engines:
        stack.callback(engine.stop)
    for engine in engines:
        engine.wait()
    report, clients = trial(stack, tmp_path, [engine.url for engine in engines], "round_robin", 3, 1, 300)
    print(clients, report["all"])
    sides = report["all"]["cairn"], report["all"]["rival"]
    assert clients["failed"] == 0 and all(side["tpot_ms"]["p50"] > 1e3 * COSTS["step_base_s"] for side in sides)
    assert sides[0]["cached_share"] > sides[1]["cached_share"]
    # The clients have seen both sides, and the starts of the slices.
    attainments = sorted(side["attainment"] for side in sides)
    assert attainments[0] - 0.03 <= clients["within_slos"] / clients["requests"] <= attainments[1] + 0.03
