"""The newest vLLM's build for CUDA validates every command of the manual, of deploy/ and of plans. Its defaults differ from a CPU's."""

import collections
import dataclasses
import json
import os
import re
import subprocess

import pytest
from engine_commands import PAGES, Command, documented, words
from front_ends import HERE, PYTHON, RELEASES, environment_of
from processes import START_SECONDS, VLLM_DIR
from test_engine_flags import fleets, planned, problems
from test_sizing import TARGETS, documents
from testkit import ROOT

pytestmark = pytest.mark.soak

RELEASE = [release for release in RELEASES if release.startswith("vllm")][-1]
FILE_TOKENS = 256
MANUAL = [command for command in documented() if command.kind == "vllm"]
[DIRECTORY] = (command for command in MANUAL if command.place == "tiering.md" and "root_dir" in str(command))


def changed(command: Command, old: str, new: str, more: str = "") -> Command:
    assert old in " ".join(command.flags)
    return Command("vllm", "control", (*(flag.replace(old, new) for flag in command.flags), *words(more)))


SIZE = f'"block_size":{FILE_TOKENS},'
# Each has a part of vLLM's message.
REJECTED = {
    Command("vllm", "control", ("--enable-prefix-cashing",)): "unrecognized arguments",
    Command("vllm", "control", ("--enable-prefix-caching",), ("VLLM_KV_CACHE_LAYOUT=HDN",)): "VLLM_KV_CACHE_LAYOUT",
    changed(DIRECTORY, "OffloadingConnector", "OffloadConnector"): "OffloadConnector",
    changed(DIRECTORY, "offload_prompt_only", "offload_prompts_only"): "offload_prompts_only",
    changed(DIRECTORY, '"type":"fs"', '"type":"fs","access":"write"'): "no setting",
    changed(DIRECTORY, SIZE, '"blocks_per_chunk":0,'): "greater than 0",
    # Blocks as large as those of a model with Mamba layers.
    changed(DIRECTORY, SIZE, SIZE, "--block-size 528"): "must be a multiple",
}
LARGE_BLOCKS = changed(DIRECTORY, SIZE, "", "--block-size 528")
COUNTED_BLOCKS = changed(DIRECTORY, SIZE, '"blocks_per_chunk":16,')
CONTROLS = [*REJECTED, LARGE_BLOCKS, COUNTED_BLOCKS]


@dataclasses.dataclass
class Verdict:
    flags: list[str]
    variables: list[str]
    # Our commands, and those with a fault on purpose.
    results: dict[Command, dict]
    controls: dict[Command, dict]


@pytest.fixture(scope="module")
def vllm(tmp_path_factory: pytest.TempPathFactory) -> Verdict:
    environment = environment_of(RELEASE)
    environment["PYTHONPATH"] += f"{os.pathsep}{ROOT / 'tests/paced'}"
    folder = tmp_path_factory.mktemp("commands")
    [store] = re.findall(r"```json\n(.*?)```", (ROOT / "docs/stores.md").read_text(), re.DOTALL)
    (folder / "mooncake.json").write_text(store)

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        peers = f"{documents()} {TARGETS} --capacity-tokens 9000 --engines 4 --cpu-tokens 30000 --peer-fetch"
        plans = [command for options in [*fleets(), peers] for command in planned(options)]
    # The manual gives LMCache only to earlier releases.
    ours = [command for command in [*MANUAL, *plans] if "LMCache" not in str(command.flags)]

    commands = [*ours, *CONTROLS]
    described = json.dumps([[dict(each.split("=", 1) for each in command.variables), command.flags] for command in commands])
    line = [PYTHON, HERE / "cuda_build.py", VLLM_DIR / "model", described]
    output = json.loads(subprocess.run(line, stdout=subprocess.PIPE, env=environment, cwd=folder, timeout=START_SECONDS, check=True).stdout)
    results = dict(zip(commands, output["results"], strict=True))
    return Verdict(output["flags"], output["variables"], {each: results[each] for each in ours}, {each: results[each] for each in CONTROLS})


def test_every_flag_is_accepted_and_has_its_effect(vllm: Verdict) -> None:
    assert {command: found for command, result in vllm.results.items() if (found := problems(command, result))} == {}


def test_no_command_of_a_page_is_overlooked() -> None:
    shown = {page.name: len(re.findall(r"vllm serve [^`]", page.read_text())) for page in PAGES}
    found = collections.Counter(command.place for command in MANUAL)
    assert {page: count for page, count in shown.items() if found[page] < count} == {}
    assert found.keys() >= {"vllm.yaml", "compose.yaml", "NOTES.txt"}


def test_wrong_commands_are_rejected(vllm: Verdict) -> None:
    for command, message in REJECTED.items():
        assert message in vllm.controls[command].get("error", ""), command


def test_files_have_256_tokens(vllm: Verdict) -> None:
    sizes = {command: result["chunk_tokens"] for command, result in vllm.results.items() if result.get("directories")}
    assert sizes == dict.fromkeys(sizes, FILE_TOKENS)
    assert {command.place.split(":")[0] for command in sizes} >= {"tiering.md", "disaggregation.md", "both", "prefill", "decode"}
    assert vllm.controls[COUNTED_BLOCKS]["chunk_tokens"] == 1_024
    assert vllm.controls[LARGE_BLOCKS]["chunk_tokens"] == 528


def test_engines_of_one_host_fit_on_their_gpus(vllm: Verdict) -> None:
    """A page names ports only for engines that share a host."""
    shares = collections.defaultdict(list)
    for command in (command for command in MANUAL if "--port" in command.flags):
        gpus = dict(each.split("=", 1) for each in command.variables).get("CUDA_VISIBLE_DEVICES", "0")
        shares[command.place, gpus.split(",")[0]].append(vllm.results[command]["gpu_share"])
    assert shares and {gpu: taken for gpu, taken in shares.items() if sum(taken) > 1} == {}


def test_defaults_are_those_of_the_engine_reference(vllm: Verdict) -> None:
    [plain] = (result for command, result in vllm.results.items() if command.place == "connect.md")
    assert (plain["block_tokens"], plain["gpu_share"]) == (64, 1.0)
    assert {result["gpu_share"] for command, result in vllm.results.items() if "NixlConnector" in str(command.flags)} == {0.92}


def test_flags_and_variables_in_advice_exist(vllm: Verdict) -> None:
    pages = "".join(page.read_text() for page in PAGES)
    sources = "".join((ROOT / "crates/facts/src/dialects" / name).read_text() for name in ("vllm.rs", "vllm/peer_fetch.rs"))
    [remedies] = re.findall(r"advice: Some\(Advice \{.*?\}\)", sources, re.DOTALL)
    remedies += "".join(re.findall(r"_settings: .*", sources))
    flags = {*re.findall(r"vLLM(?:'s| with| needs) `(--[a-z-]+)", pages), *re.findall(r"--[a-z-]+", remedies)}
    assert flags >= {"--enable-prefill-hold", "--gpu-memory-utilization"} and flags - set(vllm.flags) == set()

    files = "".join(file.read_text() for file in ROOT.glob("deploy/**/*") if file.suffix in (".yaml", ".txt"))
    ours = {"VLLM_IMAGE", "VLLM_NEWER"}
    assert set(re.findall(r"\bVLLM_[A-Z0-9_]+", pages + files)) - set(vllm.variables) == ours
