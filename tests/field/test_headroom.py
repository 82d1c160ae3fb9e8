"""A batch job leaves slots for a higher class, and asks for no engines. Its responses don't end, so only counts matter."""

import json
import re
import subprocess
import tomllib
from contextlib import ExitStack, closing
from pathlib import Path

from client import connect, get
from test_isolation import ENDLESS, SLOW, request, series, waiting
from test_names import tenant
from test_sizing import PROFILE, cairn, report
from testkit import cairn_binary, wait_until

SLOTS, OPEN = 24, 40
INDEX = 'index = ["http://127.0.0.1:7400"]\n'
QUEUE = {
    "classes": {"interactive": 10, "batch": -10},
    "class_targets": {"interactive": {"target_ttft_ms": 500}},
    "service_tiers": {"flex": "batch", "priority": "interactive"},
    "trust_headers": True,
}


def running(engine):
    return float(re.search(r"^vllm:num_requests_running\S* (\S+)$", get(f"{engine.url}/metrics").body.decode(), re.M)[1])


def engines_needed(router):
    return max(value for _, value in series(router, "engines_needed"))


def test_job_through_another_router_leaves_slots_and_needs_no_engine(today):
    engine = today.engine(max_model_len=8_000, scheduler={"max_num_seqs": SLOTS}, timing=SLOW)
    index = today.index()
    today.agent(index, [{"url": engine.url, "max_num_seqs": SLOTS}])
    for_chat, for_job = (today.router_of(index, [engine], queue=QUEUE) for _ in range(2))
    with ExitStack() as connections:
        for _ in range(OPEN):
            connection = connections.enter_context(closing(connect(for_job.url)))
            connection.request("POST", "/v1/completions", json.dumps(request(max_tokens=ENDLESS, service_tier="flex")))
        # A twelfth of the slots stays free.
        wait_until("the job has its slots", lambda: (running(engine), waiting(for_job)) == (22, OPEN - 22))
        assert "headroom" in json.dumps(for_job.explain(request(service_tier="flex")))
        wait_until("the other router knows of the job", lambda: "headroom" in json.dumps(for_chat.explain(request(service_tier="flex"))))
        wait_until("the job needs no further engine", lambda: engines_needed(for_chat) <= 1 and engines_needed(for_job) <= 1)
        assert for_chat.complete(request(service_tier="priority", stream=False)).status == 200
        for tier in ["auto", None, 7]:
            assert for_chat.explain(request(service_tier=tier))["candidates"]


def test_request_without_an_slo_shows_its_class_to_a_tenant(today):
    engine = today.engine()
    section, key = tenant(today, "job")
    index = today.index()
    today.agent(index, [{"url": engine.url}])
    router = today.router_of(index, [engine], queue=QUEUE, tenant=[section])
    body = request(service_tier="flex", stream=False)
    assert router.complete(body, key).status == 200
    [decision] = get(f"{router.url}/cairn/decisions?limit=1").json()["decisions"]
    assert (decision["class"], decision["class_name"], decision["targets"]) == (-10, "batch", None)
    (today.folder / "body.json").write_text(json.dumps(body))
    explain = ["explain", "--router", router.url, "--body", today.folder / "body.json"]
    assert "--api-key-file" in subprocess.run([cairn_binary(), *explain], capture_output=True, text=True, check=False).stderr
    assert "class -10" in today.run(*explain, "--api-key-file", section["api_key_file"])


def test_warning_names_each_class_that_is_missing(tmp_path: Path) -> None:
    file = tmp_path / "router.toml"
    file.write_text(INDEX + '[queue]\nclasses.batch = -1\nservice_tiers.flex = "bacth"\nclass_targets.btach.target_ttft_ms = 0')
    message = cairn(f"router --check-config --config {file}", fails=True)
    assert "bacth" in message and "btach" in message


def test_plan_sizes_for_chat_and_names_the_spare_batch_tokens(tmp_path: Path) -> None:
    chat = [f"{at * 500},300,60,priority" for at in range(120)]
    job = [f"{at},800,200,evals" for at in range(600)]
    trace = tmp_path / "log.csv"
    trace.write_text("\n".join(["timestamp_ms,prompt_tokens,completion_tokens,class", *chat, *job]))
    line = f"--trace {trace} --class evals=-1 --timing {PROFILE} --engines 2 --max-num-seqs 32 --slo-ttft 2s"
    plan = report(f"{line} --advise")["plan"]
    spare = plan["spare_batch"]
    assert (plan["best"]["engines"], spare["engines"], spare["prompt_tokens"], spare["output_tokens"]) == (1, 1, 800, 200)
    assert spare["output_tokens_per_day"] > 1e6
    [settings] = [step["text"] for step in plan["settings"]["steps"] if step["program"] == "router"]
    queue = tomllib.loads(settings)["queue"]
    assert (queue["classes"], queue["service_tiers"]) == ({"priority": 1, "evals": -1}, {"priority": "priority"})
    assert queue["class_targets"] == {"evals": {"target_ttft_ms": 0, "target_tpot_ms": 0}}
    (tmp_path / "router.toml").write_text(INDEX + settings)
    cairn(f"router --check-config --config {tmp_path}/router.toml")
    assert "batch tokens a day to spare" in cairn(f"replay {line} --advise")
    [run] = report(f"{line} --policies kv --seeds 1 --target-ttft 2s --no-sizing")["runs"]
    assert [(each["name"], each["requests"]) for each in run["classes"]] == [("priority", 120), ("evals", 600)]
