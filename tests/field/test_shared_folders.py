"""An engine keeps its salt while it may share a folder with other weights, whatever happens to other folders and to its agent."""

import itertools
import json
import shutil
from pathlib import Path

import client
import pytest
from predictions import tokens
from roles import Role
from testbed import SimulatedEngine, Testbed
from testkit import wait_until

MODELS = ("legal", "medical")
SEEDS = itertools.count(1)


def prompt(model: str, seed: int) -> dict:
    return {"model": model, "prompt": tokens(seed, 256 * 2 + 9), "max_tokens": 1}


class Host:
    """Engines of two fine-tunes at one path, which have the revision `v1`."""

    def __init__(self, bed: Testbed) -> None:
        self.bed = bed
        self.tier = bed.folder / "tier"
        self.index = bed.index(feature_level_delay_s=0, lease_ms=2_000)
        self.engines: list[SimulatedEngine] = []

    def engine(self, model: str, folder: str) -> SimulatedEngine:
        return self.bed.engine(model=model, cache={"directory": str(self.tier / folder)})

    def agent(self, name: str, engines: list[SimulatedEngine]) -> Role:
        self.engines += [each for each in engines if each not in self.engines]
        directory = {"path": str(self.tier), "size_gib": 0.01, "reach": "pool"}
        own = {"agent": {"id": name, "host": name}, "data_dir": str(self.bed.folder / name), "poll": {"discovery_interval_ms": 200}}
        return self.bed.agent(self.index, [{"url": each.url, "revision": "v1"} for each in engines], directory=[directory], **own)

    def await_claims(self, engine: SimulatedEngine) -> None:
        """Waits until the index has the result of a discovery that began after this call. New adapters show that."""
        for _ in range(2):
            name = f"mark-{next(SEEDS)}"
            assert client.post(f"{engine.url}/v1/load_lora_adapter", {"lora_name": name, "lora_path": "/a"}).status == 200
            wait_until("the engine registers again", lambda name=name: name in json.dumps(self.bed.workers(self.index)), pause=0.2)

    def crossed_tokens(self) -> int:
        """Sends new prompts to one model and then to the other. Returns the tokens that the second had cached."""
        for engine in self.engines:
            self.await_claims(engine)
        router = self.bed.router_of(self.index, self.engines)
        cached = 0
        for order in (MODELS, MODELS[::-1]) * 2:
            seed = next(SEEDS)
            for model in order:
                cached += router.complete(prompt(model, seed)).json()["usage"]["prompt_tokens_details"]["cached_tokens"]
        router.role.stop()
        return cached

    def has_salt(self, engine: SimulatedEngine, model: str) -> bool:
        """Whether a router's request misses what the engine has cached without a salt. The model must have no other engine."""
        self.await_claims(engine)
        request = prompt(model, next(SEEDS))
        engine.complete(request)
        router = self.bed.router_of(self.index, [engine])
        usage = router.complete(request).json()["usage"]
        router.role.stop()
        return usage["prompt_tokens_details"]["cached_tokens"] == 0

    def share_a_folder(self, folder: str = "v1") -> tuple[list[SimulatedEngine], Role]:
        engines = [self.engine(model, folder) for model in MODELS]
        agent = self.agent("a", engines)
        for engine in engines:
            self.await_claims(engine)
        return engines, agent

    def add_new_folders(self) -> None:
        """Engines of another agent leave their folders behind."""
        for model in MODELS:
            self.engine(model, f"{model}/v1").role.stop()


@pytest.fixture
def host(today: Testbed) -> Host:
    return Host(today)


@pytest.mark.parametrize("folder", ["v1", "", "short/v1", "unrelated"])
def test_salt_stays_when_new_folders_appear(host: Host, folder: str) -> None:
    engines, agent = host.share_a_folder(folder)
    host.add_new_folders()
    assert host.crossed_tokens() == 0
    # An agent without its data has only the records in the folders.
    agent.stop()
    shutil.rmtree(host.bed.folder / "a")
    host.agent("a", engines)
    assert host.crossed_tokens() == 0


def test_engines_next_to_earlier_folders_get_a_salt(host: Host) -> None:
    host.add_new_folders()
    for model in MODELS:
        host.agent(model, [host.engine(model, "v1")])
    assert host.crossed_tokens() == 0


def test_salt_stays_when_the_shared_folder_is_deleted(host: Host) -> None:
    engines, agent = host.share_a_folder()
    host.add_new_folders()
    assert host.crossed_tokens() == 0
    agent.stop()
    shutil.rmtree(host.tier / "v1")
    host.agent("a", engines)
    assert host.crossed_tokens() == 0
    # The engines have created the folder again, without their settings.
    assert host.crossed_tokens() == 0


def test_engine_in_its_own_folder_ignores_later_folders(host: Host) -> None:
    own = host.engine("medical", "medical/v1")
    agent = host.agent("a", [own])
    host.await_claims(own)
    other = host.engine("legal", "v1")
    host.agent("b", [other])
    assert not host.has_salt(other, "legal")
    agent.stop()
    host.agent("a", [own])
    assert not host.has_salt(own, "medical")


def test_salt_ends_with_a_restart_in_a_folder_of_its_own(host: Host) -> None:
    first = host.engine("legal", "v1")
    agent = host.agent("b", [first])
    host.await_claims(first)
    later = host.engine("medical", "v1")
    host.agent("a", [later])
    assert host.has_salt(later, "medical")
    for role in (agent, first.role, later.role):
        role.stop()
    shutil.rmtree(host.tier / "v1")
    moved = host.bed.engine(model="medical", listen=later.url.removeprefix("http://"), cache={"directory": str(host.tier / "medical/v1")})
    assert not host.has_salt(moved, "medical")


def test_damaged_memory_of_folders_is_replaced(host: Host) -> None:
    engines, agent = host.share_a_folder()
    [file] = wait_until("the agent saves the folders", lambda: list(Path(host.bed.folder / "a").glob("folders-*.json")))
    agent.stop()
    file.write_text('{"version": 1, "engines": [')
    host.agent("a", engines)
    assert host.crossed_tokens() == 0
    wait_until("the file is whole again", lambda: file.read_text().count('"url"') == 2)
