"""Real vLLM with the manual's flags for a directory, and what a CPU needs."""

import json
import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import client
import pytest
import testkit
from directory_targets import Conversations, manual_flags
from load import tokens
from paced_engines import need_vllm_release
from processes import BLOCK, MODEL, Engine, call_json, wait_until
from test_splits import ROLES, engine, jaeger, root_of_whole_trace  # noqa: F401

pytestmark = pytest.mark.soak
# 8,192 tokens on the GPU, and as many in the buffer.
SIZES = {"kv_mib": 17, "one_layer": True}
BUFFER_BYTES = 4 << 20
WINDOWS = {"num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"], "sliding_window": 128}


def on_cpu(flags: list[str]) -> dict:
    need_vllm_release(0, 36)
    transfer = json.loads(flags[flags.index("--kv-transfer-config") + 1])
    *nixl, tier = transfer["kv_connector_extra_config"].get("connectors", [transfer])
    tier["kv_connector_extra_config"] |= {"cpu_bytes_to_use": BUFFER_BYTES, "blocks_per_chunk": 256 // BLOCK}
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
        assert not testkit.rejected_events(client.get(f"http://{agent}/metrics").body.decode())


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


@pytest.mark.parametrize("model", [{"num_hidden_layers": 1}, WINDOWS], ids=["dense", "windows"])
def test_vllm_meets_the_targets_of_a_directory(start, tmp_path, model):
    [flags] = manual_flags("vllm", "tiering.md", tmp_path / "tier", MODEL)
    arguments = ["--kv-transfer-config", json.dumps(on_cpu(flags)), "--hf-overrides", json.dumps(model)]
    sizes = SIZES | {"kv_mib": SIZES["kv_mib"] * model["num_hidden_layers"]}
    engines = [start(Engine(f"engine-{number}", tmp_path, arguments=arguments, **sizes)) for number in range(2)]
    with up(start, tmp_path / "tier", engines) as router:
        talks = Conversations(router, MODEL, tokens, users=16, first_tokens=3_100)
        talks.check_targets(lambda: restart(engines, router, talks))


def test_two_models_at_one_path_load_only_their_own_files(start, tmp_path):
    """Both write to one folder, as release 0.8.0 advised."""
    [flags] = manual_flags("vllm", "tiering.md", tmp_path / "tier", "")
    names = "legal", "medical"
    arguments = ["--kv-transfer-config", json.dumps(on_cpu(flags)), "--served-model-name"]
    engines = [start(Engine(name, tmp_path, arguments=[*arguments, name], **SIZES)) for name in names]

    def cached(router: str, name: str) -> int:
        usage = call_json(router + "/v1/completions", {"model": name, "prompt": tokens(1, 2_100), "max_tokens": 1})["usage"]
        return (usage.get("prompt_tokens_details") or {}).get("cached_tokens") or 0

    with up(start, tmp_path / "tier", engines) as router:
        wait_until("both pools have a store", lambda: len(call_json(router + "/cairn/status")["stores"]) == 2)
        for files, name in zip((8, 16), names, strict=True):
            assert cached(router, name) == 0
            wait_until("the model has written its own files", lambda files=files: len(list(tmp_path.glob("tier/v1/**/*.bin"))) == files)
        assert min(cached(router, name) for name in names) >= 2_048


@pytest.mark.skipif(not os.environ.get("JAEGER_BIN"), reason="set JAEGER_BIN")
def test_trace_shows_a_hit_in_the_directory_after_a_kill(start, jaeger, tmp_path):  # noqa: F811
    """The steps of the manual for P/D with a tier."""
    commands = manual_flags("vllm", "disaggregation.md", tmp_path / "tier", MODEL)
    engines = [start(engine(on_cpu(flags), tmp_path, role, jaeger, **SIZES)) for role, flags in zip(ROLES, commands, strict=True)]
    with up(start, tmp_path / "tier", engines, "--role", "prefill", "--role", "decode", "--otlp", jaeger["OTLP"]) as router:
        talks = Conversations(router, MODEL, tokens, users=1, first_tokens=6_000)
        talks.round()
        restart(engines, router, talks)
        talks.prompts[0] += tokens(1, 100)
        trace_id = uuid.uuid4().hex
        call_json(router + "/v1/completions", talks.body(0), headers={"traceparent": f"00-{trace_id}-{trace_id[:16]}-01"})
        root = root_of_whole_trace(jaeger, trace_id)
        assert (root["cairn.cache_tier"], root["gen_ai.usage.cache_read.input_tokens"]) == ("shared", 6_144)
