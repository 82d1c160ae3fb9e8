"""The engines' own configuration code reads every command of the manual, of deploy/ and of plans. The flags must have their effect."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from engine_commands import Command, documented, words
from paced_engines import KINDS, LAUNCHER, START_SECONDS, installation, vllm_release
from test_sizing import FIXED_COSTS, TARGETS, documents, lengths, recording, report

TOKEN_BYTES = 163_840
# The flags of an earlier plan: vLLM drops NIXL without a message.
CONTROL = Command(
    "vllm", "control", words("""--kv-offloading-size 1 --kv-transfer-config '{"kv_connector":"NixlConnector","kv_role":"kv_producer"}'""")
)
NIXL = {"prefill": ["NixlConnector", "kv_producer"], "decode": ["NixlConnector", "kv_consumer"]}


def fleets() -> list[str]:
    """Options for plans that add a tier, and for plans that keep their tiers while they add or remove the prefill engines."""
    reads = f"{documents()} {TARGETS} --capacity-tokens 9000"
    stalls = f"{lengths(120, 50, 2_000, 100)} --slo-ttft 500ms --slo-tpot 16ms --engines 4"
    own, of_host, store = "--cpu-tokens 51200", "--cpu-tokens 51200 --engines-per-host 2", "--shared-tokens 512000"
    recorded = f"{documents('split.jsonl')} {TARGETS}"
    sizes = {"ranks": 1, "timing": report(f"--show-model --timing {FIXED_COSTS}")["default"], "capacity_tokens": 9_000, "slots": 256}
    kinds = [{"engines": engines, "role": role, **sizes} for role, engines in [("prefill", 3), ("decode", 1)]]
    recording("split.jsonl", policy={"name": "kv"}, engines=4, capacity_tokens=9_000, slots=256, kinds=kinds)
    return [
        *(f"{reads} --engines 4 {more}" for more in ("", "--engines-per-host 2")),
        f"{recorded} {own}",
        *(f"{stalls} {tiers}" for tiers in (own, of_host, f"{own} {store}")),
    ]


def planned(options: str) -> dict[Command, dict]:
    """The command of each role in a plan, the options with which the plan simulated its fleet, and its advice."""
    settings = report(f"{options} --advise --timing {FIXED_COSTS} --kv-bytes-per-token {TOKEN_BYTES}")["plan"]["settings"]
    simulated = {name: int(value) for name, value in re.findall(r"--([a-z-]+) (\d+)\b", settings["replay"])}
    commands = {}
    for role in NIXL if simulated.get("prefill") else ["both"]:
        # Only the first sentence of a place says which engines get the step.
        steps = [step for step in settings["steps"] if step["program"] == "vllm" and re.match(f"[^.]*each ({role} )?engine", step["place"])]
        command = Command("vllm", f"{role}: {options}", words(" ".join(step["text"] for step in steps)))
        commands[command] = simulated | {"role": role, "advice": " ".join(step["place"] for step in steps)}
    return commands


@pytest.fixture(scope="module")
def plans(tmp_path_factory: pytest.TempPathFactory) -> dict[Command, dict]:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("plans"))
        return {command: simulated for options in fleets() for command, simulated in planned(options).items()}


@pytest.fixture(scope="module")
def results(plans: dict[Command, dict]) -> dict[Command, dict]:
    """What the engines make of all commands. Each engine type has one process."""
    commands, vllm, running = [*documented(), *plans, CONTROL], installation("vllm"), []
    if vllm_release() > (0, 33):
        # The manual gives LMCache only to earlier releases. vLLM 0.36 imports it whenever a command names its connector.
        commands = [command for command in commands if "LMCache" not in str(command.flags)]
    env = os.environ | {"LD_LIBRARY_PATH": str(vllm / "stubs"), "VLLM_CACHE_ROOT": str(vllm / "cache"), "PYTHONPATH": str(LAUNCHER.parent)}
    env |= {"PYTHONDONTWRITEBYTECODE": "", "VLLM_NO_USAGE_STATS": "1"}
    for kind in KINDS:
        line = [installation(kind) / "venv/bin/python", Path(__file__).with_name("read_flags.py"), kind, vllm / "model"]
        own = [command for command in commands if command.kind == kind]
        process = subprocess.Popen([*line, json.dumps([command.flags for command in own])], stdout=subprocess.PIPE, env=env)
        running.append((own, process))
    return {
        command: result
        for own, process in running
        for command, result in zip(own, json.loads(process.communicate(timeout=START_SECONDS)[0]), strict=True)
    }


def problems(command: Command, result: dict) -> list[str]:
    """Where the engine's configuration differs from what the flags say."""
    if "error" in result:
        return [result["error"]]
    text = " ".join(command.flags)
    named = [name for name in re.findall(r'"kv_connector": ?"(\w+)"', text) if name != "MultiConnector"]
    named += ["OffloadingConnector"] * ("--kv-offloading-size" in text)
    events = result["events"] or {}
    # Engines listen only at an endpoint with `*`.
    publishes = events.get("publisher") == "zmq" and all("//*:" in (events[key] or "") for key in ("endpoint", "replay_endpoint"))
    checks = {
        "connectors": [name for name, *_ in result.get("connectors", [])] == named,
        "recompute": result.get("recomputes", False) == ("recompute" in text),
        "events": publishes == ("--kv-events-config" in text),
        "cached tokens": result["reports_hits"] or not publishes,
        "traces": bool(result["traces"]) == ("--otlp-traces-endpoint" in text),
        "directory": bool(result["directories"]) == ("cairn-tier" in text),
        "role": "--disaggregation-mode" not in text or result["role"] == command.value("--disaggregation-mode"),
    }
    return [name for name, holds in checks.items() if not holds]


def test_every_flag_has_its_effect(results: dict[Command, dict]) -> None:
    wrong = {command: found for command, result in results.items() if (found := problems(command, result))}
    assert wrong == {CONTROL: ["connectors"]}


def test_commands_are_found_in_all_places(results: dict[Command, dict]) -> None:
    pages = {"connect.md", "disaggregation.md", "tiering.md", "tracing.md"}
    assert {command.place for command in results if command.kind == "sglang"} >= pages
    assert {command.place for command in results if command.kind == "vllm"} >= pages | {"vllm.yaml", "compose.yaml"}


def test_plans_say_what_their_flags_need(plans: dict[Command, dict]) -> None:
    for command, simulated in plans.items():
        advice = simulated["advice"]
        assert ("package `nixl`" in advice) == (simulated["role"] in NIXL), command
        assert ("Remove `block_size`" in advice) == ("root_dir" in str(command.flags)), command
        assert "/dev/shm needs space" in advice, command


def test_engines_get_the_connectors_that_a_plan_simulated(plans: dict[Command, dict], results: dict[Command, dict]) -> None:
    seen = set()
    for command, simulated in plans.items():
        cpu_tokens, role = simulated.get("cpu-tokens", 0), simulated["role"]
        connectors = results[command]["connectors"]
        assert [connector[:2] for connector in connectors] == [*([NIXL[role]] if role in NIXL else []), ["OffloadingConnector", "kv_both"]]
        assert results[command]["recomputes"] == (role == "decode"), command
        tier = connectors[-1][2]
        directories = tier.get("secondary_tiers", [])
        # A tier that the plan adds to aggregated engines is a directory.
        has_own = cpu_tokens > 0 and simulated.get("engines-per-host", 1) == 1 and (role != "both" or "--cpu-tokens" in command.place)
        expected = ["/dev/shm/cairn-tier/POOL/v1"] * (cpu_tokens > 0 and not has_own)
        expected += ["/mnt/cairn-tier/POOL/v1"] * ("shared-tokens" in simulated)
        assert [each["root_dir"] for each in directories] == expected, command
        assert all((each.get("access_mode") == "write") == (role == "decode") for each in directories), command
        assert not has_own or tier["cpu_bytes_to_use"] // TOKEN_BYTES == cpu_tokens, command
        seen.add((role, has_own, bool(directories)))
    assert seen >= {(role, *tiers) for role in ("both", *NIXL) for tiers in [(True, False), (False, True)]} | {("prefill", True, True)}
