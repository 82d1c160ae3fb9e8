"""An engine keeps its salt while it may share a folder with other weights, whatever happens to other folders and to its agent."""

import itertools
import shutil

import pytest
from mock_engine import MockEngine, sglang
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
        self.clocks: dict[str, MockEngine] = {}

    def engine(self, model: str, folder: str) -> SimulatedEngine:
        return self.bed.engine(model=model, cache={"directory": str(self.tier / folder)})

    def agent(self, name: str, engines: list[SimulatedEngine]) -> Role:
        self.engines += [each for each in engines if each not in self.engines]
        directory = {"path": str(self.tier), "size_gib": 0.01, "reach": "pool"}
        own = {"agent": {"id": name, "host": name}, "data_dir": str(self.bed.folder / name), "poll": {"discovery_interval_ms": 200}}
        self.clocks[name] = sglang()
        sections = [{"url": each.url, "revision": "v1"} for each in engines] + [{"url": self.clocks[name].url, "events": "off"}]
        agent = self.bed.agent(self.index, sections, directory=[directory], **own)
        urls = {each.url for each in engines}
        wait_until("the engines are registered", lambda: urls <= {each["engine_url"] for each in self.bed.workers(self.index)}, pause=0.2)
        self.await_claims()
        return agent

    def await_claims(self) -> None:
        """Waits for some rounds of each agent's discovery, which an engine without a directory counts."""

        def rounds(clock: MockEngine) -> int:
            return sum(request.path == "/v1/models" for request in clock.seen)

        goals = {clock: rounds(clock) + 4 for clock in self.clocks.values()}
        wait_until("the agents have claimed again", lambda: all(rounds(clock) >= goal for clock, goal in goals.items()))

    def crossed_tokens(self) -> int:
        """Sends new prompts to one model and then to the other. Returns the tokens that the second had cached."""
        self.await_claims()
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
        self.await_claims()
        request = prompt(model, next(SEEDS))
        engine.complete(request)
        router = self.bed.router_of(self.index, [engine])
        usage = router.complete(request).json()["usage"]
        router.role.stop()
        return usage["prompt_tokens_details"]["cached_tokens"] == 0

    def share_a_folder(self, folder: str = "v1") -> tuple[list[SimulatedEngine], Role]:
        engines = [self.engine(model, folder) for model in MODELS]
        return engines, self.agent("a", engines)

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
    other = host.engine("legal", "v1")
    host.agent("b", [other])
    assert not host.has_salt(other, "legal")
    agent.stop()
    host.agent("a", [own])
    assert not host.has_salt(own, "medical")


def test_salt_ends_with_a_restart_in_a_folder_of_its_own(host: Host) -> None:
    first = host.engine("legal", "v1")
    host.agent("b", [first])
    later = host.engine("medical", "v1")
    host.agent("a", [later])
    assert host.has_salt(later, "medical")
    first.role.stop()
    later.role.stop()
    shutil.rmtree(host.tier / "v1")
    moved = host.bed.engine(model="medical", listen=later.url.removeprefix("http://"), cache={"directory": str(host.tier / "medical/v1")})
    wait_until("the salt ends", lambda: not host.has_salt(moved, "medical"))


def test_damaged_memory_of_folders_is_replaced(host: Host) -> None:
    engines, agent = host.share_a_folder()
    [file] = wait_until("the agent saves the folders", lambda: list((host.bed.folder / "a").glob("folders-*.json")))
    agent.stop()
    file.write_text('{"version": 1, "engines": [')
    host.agent("a", engines)
    assert host.crossed_tokens() == 0
    wait_until("the file is whole again", lambda: all(each.url in file.read_text() for each in engines))
