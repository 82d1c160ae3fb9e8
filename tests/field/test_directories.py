"""A directory of KV files: its size, its credit, its revisions, its speed, and what the agent must not delete."""

import hashlib
import json
import os
import shutil
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import client
import pytest
import testkit
from predictions import tokens
from roles import NotStarted, Role
from testbed import Router, SimulatedEngine, Testbed
from testkit import cairn_binary, wait_until

FILE_BYTES = 4_096
LAYOUT = "org_model_0123456789ab_r0"


def gib(files: int) -> float:
    return files * FILE_BYTES / 2**30


def write(folder: Path, number: int, layout: str = "vllm") -> str:
    """Writes a file as an engine does."""
    digest = hashlib.sha256(b"%d" % number).hexdigest()
    if layout == "vllm":
        parent, name, draft = f"{folder}/{LAYOUT}/{digest[:3]}/{digest[3:5]}_g0", f"{digest}.bin", "_1f.tmp"
    else:
        parent, name, draft = f"{folder}/namespace-{'0' * 24}", f"{digest}_m-dtype_bfloat16_0_1.bin", ".tmp.1.2.3f"
    os.makedirs(parent, exist_ok=True)
    with open(f"{parent}/{name}{draft}", "wb") as file:
        file.write(bytes(FILE_BYTES))
    os.replace(f"{parent}/{name}{draft}", f"{parent}/{name}")
    return f"{parent}/{name}"


def count(tier: Path) -> int:
    return sum(name.endswith(".bin") for _, _, names in os.walk(tier) for name in names)


class Fleet:
    """An index, and agents that have one directory."""

    def __init__(self, bed: Testbed, tier: Path, files: int = 1_000) -> None:
        self.bed = bed
        self.tier = tier
        self.directory = {"path": str(tier), "size_gib": gib(files)}
        self.index = bed.index(feature_level_delay_s=0, lease_ms=2_000)

    def engine(self, folder: str = "v1", **settings: object) -> SimulatedEngine:
        return self.bed.engine(cache={"directory": str(self.tier / folder)}, **settings)

    def agent(self, host: str, engines: Mapping[Any, str], **directory: object) -> Role:
        """`engines` have their revisions."""
        own = {"agent": {"id": host, "host": host}, "data_dir": str(self.bed.folder / host), "directory": [self.directory | directory]}
        return self.bed.agent(self.index, [{"url": each.url, "revision": name} for each, name in engines.items()], **own)

    def state(self, agent: Role) -> dict:
        stores = client.get(f"http://{agent.ready['ops']}/status").json().get("stores", {})
        return stores.get(str(self.tier), {}).get("directory", {})

    def findings(self, *options: str) -> list[dict[str, Any]]:
        """The findings of a `cairn doctor` that is told of no router."""
        places = ["--index", self.index, "--router", f"http://{self.bed.nowhere}"]
        return list(json.loads(self.bed.run("doctor", "--json", *places, *options))["findings"])

    def troubles(self) -> set[str]:
        """What a plain `cairn doctor` says about directories."""
        return {f"{each['severity']}: {each['problem']}" for each in self.findings() if each["check"] == "directory"}

    def wait_for_trouble(self, start: str, words: str) -> None:
        wait_until(f"doctor says: {words}", lambda: any(each.startswith(start) and words in each for each in self.troubles()), pause=0.5)

    def errors(self, severity: str = "error", check: str = "") -> set[tuple[str, str]]:
        matching = [each for each in self.findings() if each["severity"] == severity and each["check"].startswith(check)]
        return {(each["check"], place) for each in matching for place in each["where"]}


def body(seed: int, files: int = 4, **more: object) -> dict:
    return {"model": "m", "prompt": tokens(seed, 256 * files + 9), "max_tokens": 1, **more}


def credit(router: Router, request: dict, engine: SimulatedEngine) -> int | None:
    rows = router.explain(request).get("candidates", [])
    return next((row["shared_tokens"] for row in rows if row["worker"].startswith(f"{engine.url}#")), None)


def cached(response: client.Response) -> int:
    return response.json()["usage"]["prompt_tokens_details"]["cached_tokens"]


@pytest.fixture
def tier(tmp_path: Path) -> Path:
    return tmp_path / "tier"


def test_files_count_for_all_engines_while_they_exist(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    writer, reader, remote = engines = [fleet.engine() for _ in range(3)]
    agent = fleet.agent("a", {writer: "v1", reader: "v1"})
    today.agent(fleet.index, [{"url": remote.url, "revision": "v1"}])
    router = today.router_of(fleet.index, engines)
    salted = body(1, cache_salt="s")
    writer.complete(salted)
    wait_until("the reader has credit", lambda: credit(router, salted, reader) == 1_024)
    assert (credit(router, body(1), reader), credit(router, salted, remote)) == (0, 0)

    agent.kill()
    writer.role.kill()
    reader.complete(body(2))
    reader.control("/sim/restart")
    fleet.agent("a", {reader: "v1"})
    wait_until("the next agent knows all files", lambda: credit(router, body(2), reader) == credit(router, salted, reader) == 1_024)

    shutil.rmtree(tier)
    wait_until("the credit is gone", lambda: credit(router, salted, reader) == 0)


def test_hot_prefix_stays_also_under_the_next_agent(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier, files=40)
    engine, other = fleet.engine(), fleet.engine()
    first = fleet.agent("a", {engine: "v1"}, reach="pool")
    router = today.router_of(fleet.index, [engine])
    wait_until("the directory is a store", lambda: router.status()["stores"])
    second = fleet.agent("b", {}, reach="pool")
    # The hot prompt's files are the oldest, and nobody reads them.
    for seed in range(1, 30):
        router.complete(body(0))
        router.complete(body(seed))
        time.sleep(0.1)
    wait_until("the directory has its size", lambda: count(tier) <= 40)
    assert not fleet.state(second)["sweeps"]

    first.stop()
    wait_until("the second agent sweeps", lambda: fleet.state(second)["sweeps"])
    for seed in range(30, 33):
        engine.complete(body(seed))
    wait_until("the directory has its size", lambda: count(tier) <= 40)
    assert (cached(other.complete(body(0))), cached(other.complete(body(10)))) == (1_024, 0)
    wait_until("the second agent reports", lambda: [store["sync_state"] for store in router.status()["stores"]] == ["exact"])


@pytest.mark.parametrize(("folder", "revision", "fails"), [("v2", "v2", False), ("v1", "v2", True), ("v1", "", True), ("x", "v2", True)])
def test_revisions_that_may_share_files_fail_doctor(today: Testbed, tier: Path, folder: str, revision: str, fails: bool) -> None:
    fleet = Fleet(today, tier)
    old, same, new = fleet.engine(), fleet.engine(), fleet.engine(folder)
    fleet.agent("a", {old: "v1", same: "v1", new: revision})
    router = today.router_of(fleet.index, [old, same, new])
    old.complete(body(1))
    wait_until("the same revision has credit", lambda: credit(router, body(1), same) == 1_024)
    wait_until("all stores are known", lambda: len(router.status()["stores"]) == len({"v1", folder}))
    assert credit(router, body(1), new) == 0
    unnamed = set() if revision else {("weights_unnamed", "pool m")}
    assert fleet.errors() == ({("directory_revision", new.url)} if fails else set()) | unnamed


@pytest.mark.parametrize(("pool", "revision"), [("other", "v1"), ("m", "v2"), ("other", "")])
def test_later_weights_in_a_folder_get_a_salt(today: Testbed, tier: Path, pool: str, revision: str) -> None:
    fleet = Fleet(today, tier)
    first, later = fleet.engine(), fleet.engine(model=pool)
    first.complete(body(1))
    agent = fleet.agent("a", {first: "v1"}, reach="pool")
    router = today.router_of(fleet.index, [first])
    wait_until("the directory is a store", lambda: router.status()["stores"])
    fleet.agent("b", {later: revision}, reach="pool")
    router.wait_for([later])
    first.control("/sim/restart")
    wait_until("the first engine keeps its files", lambda: credit(router, body(1), first) == 1_024)
    today.run("drain", "--index", fleet.index, first.url)
    wait_until("only the later engine takes requests", lambda: not router.reaches([first]))
    request = body(1, model=pool)
    assert cached(router.complete(request)) == 0
    # Without a name, the engine of another pool may as well have no directory.
    if revision:
        wait_until("doctor fails", lambda: fleet.errors(check="directory") == {("directory_revision", later.url)})

    # The salt outlives agents and engines, and so do the hits.
    agent.stop()
    later.control("/sim/restart")
    if revision == "v1":
        wait_until("the later engine has credit", lambda: credit(router, request, later) == 1_024)
    wait_until("the later engine loads its own files", lambda: (response := router.complete(request)).status == 200 and cached(response))


def test_folder_that_two_models_have_shared_is_left_by_both(today: Testbed, tier: Path) -> None:
    """Release 0.8.0 wrote a record for each pool, and let both use the same names."""
    fleet = Fleet(today, tier)
    engine = fleet.engine()
    agent = fleet.agent("a", {engine: "v1"})
    [record] = wait_until("the engine has a record", lambda: list(tier.glob("v1/cairn-revision-*")))
    engine.complete(body(1))
    agent.stop()
    record.with_name(f"cairn-revision-{'0' * 16}").write_text(json.dumps(json.loads(record.read_text()) | {"pool": "other"}))
    engine.control("/sim/restart")
    fleet.agent("a", {engine: "v1"})
    wait_until("doctor fails", lambda: fleet.errors() == {("directory_revision", engine.url)})
    assert cached(today.router_of(fleet.index, [engine]).complete(body(1))) == 0


def test_each_name_of_a_folder_is_swept_and_credited(today: Testbed, tier: Path) -> None:
    folders = {"m/v1": "v1", "qwen_1a2b3c4d5e6f": "qwen_1a2b3c4d5e6f", "llama/v2": "llama/v2", "m/v3": "v3+7f3a", "short/v4": "v4"}
    fleet = Fleet(today, tier, files=24)
    engines = {fleet.engine(folder): revision for folder, revision in folders.items()}
    fleet.agent("a", engines)
    router = today.router_of(fleet.index, list(engines))
    for seed, engine in enumerate(engines):
        engine.complete(body(seed, files=10))
        engine.control("/sim/restart")
        wait_until("the engine has credit", lambda seed=seed, engine=engine: credit(router, body(seed, files=10), engine))
    wait_until("the directory has its size", lambda: count(tier) <= 24)
    wait_until("the restarted engines pass their health checks", lambda: not fleet.errors())


def test_sglang_without_a_directory_is_no_finding(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    engine = today.engine(events={"event_format": "sglang-0.5.23"})
    fleet.agent("a", {engine: ""})
    router = today.router_of(fleet.index, [engine])
    router.complete(body(1, files=20))
    assert not fleet.errors() and not list(tier.glob("cairn-*"))


def test_hit_in_a_directory_is_no_rejected_event(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    writer, reader = fleet.engine(), fleet.engine()
    agent = fleet.agent("a", {reader: "v1"})
    router = today.router_of(fleet.index, [reader])
    writer.complete(body(1))
    assert cached(router.complete(body(1))) == 1_024
    wait_until("the events have arrived", lambda: router.explain(body(1))["candidates"][0]["gpu_tokens"] >= 1_024)
    time.sleep(0.5)  # The agent updates its metrics every 300 ms.
    testkit.check_no_rejected_events(agent.ready["ops"])


def test_credit_for_windows_ends_at_their_file(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    writer, reader = fleet.engine(), fleet.engine("../unused")
    writer.complete(body(1, files=6))
    [settings] = tier.glob("v1/*/config.json")
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"kv_cache_groups": [{"tokens_per_block": 16}] * 2}))
    six = set(tier.glob("v1/*/*/*_g0/*.bin"))
    writer.control("/sim/restart")
    writer.complete(body(1, files=7))
    [seventh] = set(tier.glob("v1/*/*/*_g0/*.bin")) - six
    window = Path(str(seventh).replace("_g0/", "_g1/"))
    window.parent.mkdir()
    shutil.copy(seventh, window)
    fleet.agent("a", {reader: "v1"})
    router = today.router_of(fleet.index, [reader])
    wait_until("the prompt has credit up to the window", lambda: credit(router, body(1, files=9), reader) == 7 * 256)
    assert credit(router, body(1, files=6), reader) == 0


def test_credit_that_hits_contradict_is_suspended(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    writer, reader = fleet.engine(), fleet.engine("../unused")
    for seed in range(100):
        writer.complete(body(seed))
    fleet.agent("a", {reader: "v1"})
    router = today.router_of(fleet.index, [reader])
    wait_until("the reader has credit", lambda: credit(router, body(0), reader) == 1_024)
    seeds = iter(range(1, 100))

    def is_gone() -> bool:
        router.complete(body(next(seeds, 1)))
        return credit(router, body(0), reader) == 0

    wait_until("the credit is gone", is_gone, pause=0.1)
    fleet.wait_for_trouble("warning", "suspended")
    assert len(fleet.troubles()) == 1


def test_hits_without_credit_are_a_finding(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    writer, reader = fleet.engine(), fleet.engine()
    fleet.agent("a", {reader: "v1"}, hash_seed=42)
    router = today.router_of(fleet.index, [reader])
    seeds = iter(range(10_000))

    def is_reported() -> bool:
        for request in (body(next(seeds)) for _ in range(8)):
            writer.complete(request)
            assert cached(router.complete(request)) == 1_024
        return any("more than twice" in each for each in fleet.troubles())

    wait_until("doctor warns", is_reported, pause=0.5)


@pytest.mark.parametrize(("model", "directory"), [("m", {"hash_seed": 42}), ("sql", {})], ids=["seed", "adapter"])
def test_hot_prompt_stays_though_its_names_are_unknown(today: Testbed, tier: Path, model: str, directory: dict) -> None:
    fleet = Fleet(today, tier, files=120)
    engine, empty = (fleet.engine(adapters=[{"name": "sql", "path": "/sql"}]) for _ in range(2))
    fleet.agent("a", {engine: "v1"}, **directory)
    router = today.router_of(fleet.index, [engine])
    wait_until("the directory is a store", lambda: router.status()["stores"])
    seeds = iter(range(1, 10_000))

    def send(request: dict) -> None:
        router.complete(request | {"model": model})
        if model != "m":
            # The simulator writes no files for adapters. These stand in for them, and no router announces their names.
            engine.complete(request)

    def send_new_hot_prompt() -> bool:
        # On a busy machine, an announcement may come too late for the guess.
        hot = body(next(seeds))
        for _ in range(60):
            send(hot)
            send(body(next(seeds)))
            time.sleep(0.1)
        wait_until("the directory has its size", lambda: count(tier) <= 120)
        return cached(empty.complete(hot)) == 1_024

    assert any(send_new_hot_prompt() for _ in range(3))


def test_engine_that_writes_elsewhere_is_reported(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    engine = fleet.engine("../elsewhere")
    fleet.agent("a", {engine: "v1"})
    router = today.router_of(fleet.index, [engine])
    wait_until("the directory is a store", lambda: router.status()["stores"])
    assert not fleet.errors() and not fleet.errors("warning", "directory")
    engine.complete(body(1, files=20))
    wait_until("doctor warns", lambda: fleet.errors("warning", "directory") == {("directory_unused", engine.url)})


def test_lent_engine_with_short_prompts_needs_no_files(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    engines = [fleet.engine(), fleet.engine()]
    fleet.agent("a", dict.fromkeys(engines, "v1"))
    queue = {"target_ttft_ms": 2_000, "classes": {"batch": -10}, "class_targets": {"batch": {"target_ttft_ms": 0}}}
    router = today.router_of(fleet.index, engines, queue=queue)
    for seed, engine in enumerate(20 * engines):
        engine.complete(body(seed, prompt=tokens(seed, 250)))

    def only_the_kept_engine_is_named() -> bool:
        for headers in ({}, {"x-cairn-class": "batch"}):
            assert router.complete(body(0, files=0), headers).status == 200
        kept = {("directory_unused", worker["engine_url"]) for worker in today.workers(fleet.index) if not worker["lent"]}
        return len(kept) == 1 and fleet.errors("warning", "directory") == kept

    wait_until("doctor names only the engine that isn't lent", only_the_kept_engine_is_named)


def test_other_names_than_computed_are_a_mismatch(today: Testbed, tier: Path) -> None:
    fleet = Fleet(today, tier)
    engine = fleet.engine()
    fleet.agent("a", {engine: "v1"}, hash_seed=42)
    router = today.router_of(fleet.index, [engine])
    seeds = iter(range(10_000))

    def is_mismatch() -> bool:
        router.complete(body(next(seeds), files=1))
        return [store["sync_state"] for store in router.status()["stores"]] == ["mismatch"]

    wait_until("the store is a mismatch", is_mismatch, pause=0.01)


@pytest.mark.parametrize("foreign", ["notes.txt", "photos/a.bin", "v1/deeper/a.bin", "link"])
def test_directory_with_other_content_is_rejected(today: Testbed, tier: Path, foreign: str) -> None:
    files = [write(tier, number) for number in range(3)]
    if foreign == "link":
        tier.rename(tier.with_name("real"))
        tier.symlink_to("real")
    else:
        (tier / foreign).parent.mkdir(parents=True, exist_ok=True)
        (tier / foreign).touch()
    with pytest.raises(NotStarted, match=r"isn't a tier|is a link"):
        Fleet(today, tier, files=1).agent("a", {}, path=f"{tier}/")
    assert all(map(os.path.exists, files)) and not (tier / ".cairn-tier").exists()


@pytest.mark.parametrize("layout", ["vllm", "sglang"])
def test_only_engines_files_below_no_link_are_deleted(today: Testbed, tier: Path, layout: str) -> None:
    outside = tier.with_name("outside")
    fleet = Fleet(today, tier, files=10)
    known = Path(write(tier / "v0", 0, layout))
    abandoned, fresh = (f"{known}{end}" for end in {"vllm": ["_1.tmp", "_2.tmp"], "sglang": [".tmp.1", ".tmp.2"]}[layout])
    Path(fresh).touch()
    Path(abandoned).touch()
    os.utime(abandoned, (0, 0))
    agent = fleet.agent("a", {})
    wait_until("the agent knows the first file", lambda: fleet.state(agent).get("files") == 1)
    # Another program has files with digests in their names, and a draft like SGLang's.
    foreign = [tier / "uploads" / name for name in (f"{'a' * 64}_pytorch_model.bin", f".{'a' * 32}.tmp")]
    (tier / "draft").mkdir()
    for path in foreign:
        (tier / "draft" / path.name).touch()
        os.utime(tier / "draft" / path.name, (0, 0))
    (tier / "draft").rename(tier / "uploads")
    # A link takes the place of a folder whose file the agent knows.
    (tier / "v0").rename(outside)
    (tier / "v0").symlink_to(outside)
    linked = Path(write(tier / "v1", 1, layout))
    others = [linked.with_name(name) for name in ("notes.bin", f"{linked.name}.bak")]
    for other in others:
        other.write_text("mine")
    linked.unlink()
    linked.symlink_to(known)
    for number in range(2, 200):
        write(tier / "v1", number, layout)
    wait_until("the directory has its size", lambda: count(tier / "v1") == 10 + 2)
    assert all(map(os.path.exists, [known, fresh, linked, *others, *foreign])) and not os.path.exists(abandoned)
    assert layout != "vllm" or len(list((tier / "v1" / LAYOUT).glob("*/*"))) == 10 + 1, "empty directories are removed"


def test_router_learns_a_load_that_is_slower_than_computing(today: Testbed, tier: Path) -> None:
    costs = {"step_base_s": 0.01, "prefill_token_s": 1e-4, "prefill_pair_s": 0.0, "decode_sequence_s": 0.0, "decode_context_s": 0.0}
    fleet = Fleet(today, tier)
    writer, reader = fleet.engine(), fleet.engine(timing={"custom": costs | {"shared_load_token_s": 5e-4}})
    fleet.agent("a", {reader: "v1"})
    router = today.router_of(fleet.index, [reader], learn_speeds=True)
    for seed in range(10):
        writer.complete(body(seed, files=8))
    wait_until("the reader has credit", lambda: credit(router, body(9, files=8), reader) == 2_048)
    for seed in [*range(20, 26), *range(5)]:
        router.complete(body(seed, files=8, stream=True))

    def fetch_ms() -> float:
        return router.explain(body(9, files=8))["candidates"][0]["fetch_ms"]

    assert 700 < fetch_ms() < 2_000


UP = ["up", "--tier-gib", "1", "--port", "0", "--engines", "sim:2", "--index-nodes", "1", "--routers", "1"]


def test_one_command_shows_a_hit_also_with_a_token_and_after_a_restart(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("a1" * 16)
    (tmp_path / "router.toml").write_text(f'operator_token_file = "{token}"')
    for _ in range(2):
        cluster = testkit.Role(*UP, "--data", tmp_path / "data", "--router-config", tmp_path / "router.toml")
        try:
            command = [cairn_binary(), "explain", "--router", cluster.ready["routers"][0], "--last", "--operator-token-file", token]
            shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            assert "SHARED" in shown and "4096" in shown, shown
        finally:
            cluster.stop()


def test_one_command_starts_a_tier_for_tenants(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("a1" * 16)
    (tmp_path / "router.toml").write_text(f'[[tenant]]\nname = "a"\napi_key_file = "{tmp_path}/key"')
    testkit.Role(*UP, "--router-config", tmp_path / "router.toml").stop()


@pytest.mark.soak
@pytest.mark.parametrize("layout", ["vllm", "sglang"])
def test_size_holds_at_2000_files_a_second(in_memory: Path, today: Testbed, layout: str) -> None:
    """A tebibyte has 33,000 files of an 8B model. The agent also reports the files to the index."""
    limit, rate, seconds = 33_000, 2_000, 30
    fleet = Fleet(today, in_memory, files=limit)
    owner = {"version": 1, "pool": "m", "revision": "name v1", "models": ["m"], "model_root": "org/model", "block_size": 256}
    settings = {"model_name": "org/model", "tokens_per_hash": 16, "blocks_per_file": 16, "kv_cache_groups": [{"tokens_per_block": 16}]}
    for number in range(limit):
        write(in_memory / "v1", number, layout)
    (in_memory / "v1" / f"cairn-revision-{'0' * 16}").write_text(json.dumps(owner | {"hash": "sha256" if layout == "vllm" else layout}))
    (in_memory / "v1" / LAYOUT.removesuffix("_r0")).mkdir()
    (in_memory / "v1" / LAYOUT.removesuffix("_r0") / "config.json").write_text(json.dumps(settings))
    agent = fleet.agent("a", {})
    status = ["status", "--json", "--index", fleet.index]
    wait_until("the index has all files", lambda: [store["chunks"] for store in json.loads(today.run(*status))["stores"]] == [limit])

    def deleted() -> int:
        lines = client.get(f"http://{agent.ready['ops']}/metrics").body.decode().splitlines()
        return next(int(line.split()[-1]) for line in lines if line.startswith("cairn_agent_directory_deleted_files_total"))

    begun, cpu_before, most = time.monotonic(), agent.cpu_seconds(), 0
    for number in range(rate * seconds):
        time.sleep(max(0, begun + number / rate - time.monotonic()) if number % 10 == 0 else 0)
        write(in_memory / "v1", limit + number, layout)
        if number % 500 == 0:
            most = max(most, number + 1 - deleted())
    took = time.monotonic() - begun
    cores = (agent.cpu_seconds() - cpu_before) / seconds
    print(f"\n{layout}: {rate * seconds / took:.0f} files a second, at most {most / limit:.2%} above the limit, {cores:.3f} cores")
    wait_until("the directory has its size", lambda: count(in_memory) == limit)
    assert most <= 0.05 * limit and cores <= 0.2
