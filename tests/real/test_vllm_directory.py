"""Real vLLM with the manual's flags for a directory, and what a CPU needs."""

import array
import json
import os
import shutil
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import testkit
from directory_targets import Conversations, manual_flags
from load import tokens
from paced_engines import need_vllm_release
from processes import MODEL, VLLM_DIR, Engine, call_json, wait_until
from test_splits import ROLES, engine, jaeger, root_of_whole_trace  # noqa: F401

pytestmark = [pytest.mark.soak, pytest.mark.part("real-newest")]
# 8,192 tokens on the GPU, and as many in the buffer.
SIZES = {"kv_mib": 17, "one_layer": True}
BUFFER_BYTES = 4 << 20
WINDOWS = {"num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"], "sliding_window": 128}


def on_cpu(flags: list[str], buffer_bytes: int = BUFFER_BYTES) -> dict:
    need_vllm_release(0, 36)
    transfer = json.loads(flags[flags.index("--kv-transfer-config") + 1])
    *nixl, tier = transfer["kv_connector_extra_config"].get("connectors", [transfer])
    tier["kv_connector_extra_config"]["cpu_bytes_to_use"] = buffer_bytes
    for connector in nixl:
        transfer["kv_buffer_device"] = connector["kv_buffer_device"] = "cpu"
    return transfer


@contextmanager
def up(start, tier: Path, engines: list[Engine], *options: str) -> Iterator[str]:
    """Yields the router's URL. Fails in the end if an agent has rejected an event."""
    urls = [word for each in engines for word in ("--engine", each.wait().url)]
    small = ["--port", "0", "--routers", "1", "--index-nodes", "1"]
    cluster = start(testkit.Role("up", *urls, *small, "--tier-gib", "1", "--tier-dir", tier, "--revision", "v1", *options))
    [router] = cluster.ready["routers"]
    wait_until("the directory is a store", lambda: call_json(router + "/cairn/status")["stores"])
    yield router
    for agent in cluster.ready["agents"]:
        testkit.check_no_rejected_events(agent)


def kill(each: Engine) -> None:
    """A killed engine leaves its buffer in shared memory."""
    maps = "".join(
        (process / "maps").read_text() for process in Path("/proc").glob("[0-9]*") if is_in_group(int(process.name), each.child.pid)
    )
    each.kill()
    for buffer in {word for word in maps.split() if word.startswith("/dev/shm/vllm_offload_")}:
        Path(buffer).unlink(missing_ok=True)


def is_in_group(process: int, group: int) -> bool:
    try:
        return os.getpgid(process) == group
    except ProcessLookupError:
        return False


def restart(engines: list[Engine], router: str, talks: Conversations) -> None:
    for each in engines:
        kill(each)
        each.start()
    for each in engines:
        each.wait()

    def are_empty() -> bool:
        workers = call_json(router + "/cairn/status")["workers"]
        rows = talks.candidates(len(talks.prompts) - 1)
        return sum(worker["eligible"] for worker in workers) == len(engines) and not any(r["gpu_tokens"] + r["cpu_tokens"] for r in rows)

    wait_until("the router knows the restarted engines", are_empty)


@pytest.mark.full(but=["windows"])
@pytest.mark.parametrize("model", [{"num_hidden_layers": 1}, WINDOWS], ids=["dense", "windows"])
def test_vllm_meets_the_targets_of_a_directory(start, tmp_path, model):
    [flags] = manual_flags("vllm", "tiering.md", tmp_path / "tier", MODEL)
    arguments = ["--kv-transfer-config", json.dumps(on_cpu(flags)), "--hf-overrides", json.dumps(model)]
    sizes = SIZES | {"kv_mib": SIZES["kv_mib"] * model["num_hidden_layers"]}
    engines = [start(Engine(f"engine-{number}", tmp_path, arguments=arguments, **sizes)) for number in range(2)]
    with up(start, tmp_path / "tier", engines) as router:
        talks = Conversations(router, MODEL, tokens, users=16, first_tokens=3_100)
        talks.check_targets(lambda: restart(engines, router, talks))


def reverse_weights(path: Path) -> None:
    """Replaces a file of bfloat16 tensors by one in which each has its numbers backwards."""
    data = bytearray(path.read_bytes())
    start = 8 + int.from_bytes(data[:8], "little")
    for tensor in json.loads(data[8:start]).values():
        if "data_offsets" in tensor:
            place = slice(*(start + offset for offset in tensor["data_offsets"]))
            data[place] = array.array("H", data[place])[::-1].tobytes()
    path.unlink()
    path.write_bytes(data)


def test_two_models_at_one_path_give_their_own_answers(start, tmp_path):
    """Both write to one folder, as release 0.8.0 advised."""
    [flags] = manual_flags("vllm", "tiering.md", tmp_path / "tier", "")
    transfer = on_cpu(flags)
    # The model has four layers here.
    transfer["kv_connector_extra_config"]["cpu_bytes_to_use"] *= 4
    arguments = ["--kv-transfer-config", json.dumps(transfer), "--model", shutil.copytree(VLLM_DIR / "model", tmp_path / "model")]
    engines = {}
    for name in "legal", "medical":
        engines[name] = start(Engine(name, tmp_path, arguments=[*arguments, "--served-model-name", name])).wait()
        reverse_weights(tmp_path / "model/model.safetensors")

    def ask(url: str, name: str, seed: int, **more: str) -> tuple[list[int], int]:
        body = {"model": name, "prompt": tokens(seed, 1_100), "max_tokens": 8, "temperature": 0, "ignore_eos": True}
        response = call_json(url + "/v1/completions", body | {"return_token_ids": True} | more)
        return response["choices"][0]["token_ids"], (response["usage"].get("prompt_tokens_details") or {}).get("cached_tokens") or 0

    def wait_for_files(count: int) -> None:
        wait_until("the engine has written its files", lambda: len(list(tmp_path.glob("tier/v1/**/*.bin"))) == count)

    with up(start, tmp_path / "tier", list(engines.values())) as router:
        wait_until("both pools have a store", lambda: len(call_json(router + "/cairn/status")["stores"]) == 2)
        answers = {}
        for seed in range(3):
            for name in engines:
                answers[name, seed] = ask(router, name, seed)
                wait_for_files(4 * len(answers))
        assert min(ask(router, name, 0)[1] for name in engines) >= 1_024
        # The control: without the router, the later engine loads the files of the first.
        direct = {(name, seed): ask(engines[name].url, name, seed) for name, seed in answers}
        own = {(name, seed): ask(engines[name].url, name, seed, cache_salt=name) for name, seed in answers}
        assert answers == own and all(own["legal", seed] != own["medical", seed] for seed in range(3))
        wrong = [key for key in own if direct[key][0] != own[key][0]]
        print(f"\nwrong answers without the router: {wrong}")
        assert wrong and all(cached >= 1_024 for _, cached in direct.values())


@pytest.mark.skipif(not os.environ.get("JAEGER_BIN"), reason="set JAEGER_BIN")
def test_trace_shows_a_hit_in_the_directory_after_a_kill(start, jaeger, tmp_path):  # noqa: F811
    """The steps of the manual for P/D with a tier."""
    commands = manual_flags("vllm", "disaggregation.md", tmp_path / "tier", MODEL)
    # An engine loads no more of a prompt than its buffer holds.
    transfers = [on_cpu(flags, 2 * BUFFER_BYTES) for flags in commands]
    engines = [start(engine(transfer, tmp_path, role, jaeger, **SIZES)) for role, transfer in zip(ROLES, transfers, strict=True)]
    # On a fast CPU, a router that learns the tiny model's speed would rather compute the prompt on the decode engine than load it.
    (settings := tmp_path / "router.toml").write_text("learn_speeds = false")
    options = ["--role", "prefill", "--role", "decode", "--otlp", jaeger["OTLP"], "--router-config", str(settings)]
    with up(start, tmp_path / "tier", engines, *options) as router:
        talks = Conversations(router, MODEL, tokens, users=1, first_tokens=6_000)
        talks.round()
        # Engines write their files after the response.
        wait_until("the prompt is in the directory", lambda: len(list(tmp_path.glob("tier/**/*.bin"))) >= 6_144 // 256)
        restart(engines, router, talks)
        talks.prompts[0] += tokens(1, 100)
        trace_id = uuid.uuid4().hex
        call_json(router + "/v1/completions", talks.body(0), headers={"traceparent": f"00-{trace_id}-{trace_id[:16]}-01"})
        root = root_of_whole_trace(jaeger, trace_id)
        assert (root["cairn.cache_tier"], root["gen_ai.usage.cache_read.input_tokens"]) == ("shared", 6_144)
