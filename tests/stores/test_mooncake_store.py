"""Real vLLM and SGLang with the manual's commands for Mooncake's store. Both compute with a small model's weights, so wrong blocks show."""

import contextlib
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import client
import mooncake_recipes
import pytest
import store_fleet
from load import tokens
from mooncake_recipes import GPU_TOKENS, TOKEN_BYTES, Store
from processes import VLLM_DIR
from store_fleet import BLOCK_TOKENS, SEEDS, Answer, Credit, Fleet, Unit, answer_of, body_of, new_prompt
from test_recipes import FINDINGS_SECONDS, OF_SPEED
from test_vllm_directory import reverse_weights
from testbed import Testbed
from testkit import wait_until

pytestmark = pytest.mark.soak
# Not in a conftest.py, which pytest would import before `--newest-vllm` has chosen the installation.
network, bed = store_fleet.network, store_fleet.bed

SET_UPS = {
    "vllm": (mooncake_recipes.vllm, ["both"]),
    "sglang": (mooncake_recipes.sglang, ["both"]),
    "vllm_pd": (mooncake_recipes.vllm, ["prefill", "decode"]),
    "sglang_pd": (mooncake_recipes.sglang, ["prefill", "decode"]),
}
USERS, FIRST_TOKENS, TURN_TOKENS = 36, 330, 70


@dataclass(frozen=True)
class Site:
    """Two units with the same weights, and one with other weights at the same path."""

    store: Store
    first: Unit
    second: Unit
    other: Unit


@contextlib.contextmanager
def started(set_up: str, folder: Path) -> Iterator[Site]:
    start_engine, roles = SET_UPS[set_up]
    model = shutil.copytree(VLLM_DIR / "model", folder / "model")
    with contextlib.ExitStack() as running:

        def start(name: str, revision: str) -> Unit:
            engines = {}
            for role in roles:
                engines[role] = start_engine(role, f"{name}-{role}", model, folder)
                running.callback(engines[role].stop)
            for engine in engines.values():
                engine.wait()
            return Unit(revision, engines)

        store = Store(folder)
        running.callback(store.stop)
        first, second = start("first", "v1"), start("second", "v1")
        reverse_weights(model / "model.safetensors")
        yield Site(store, first, second, start("other", "v2"))


@pytest.fixture(scope="module", params=SET_UPS)
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with started(request.param, tmp_path_factory.mktemp(request.param)) as each:
        yield each


def test_other_engine_loads_blocks_and_answers_as_if_cold(site: Site, bed: Testbed) -> None:
    fleet = Fleet(bed, site.store, [site.first, site.second])
    texts = set()
    for writer, reader in (site.first, site.second), (site.second, site.first), (site.first, site.second):
        prompt = new_prompt()
        cold = fleet.write_at(writer, "legal", prompt)
        assert fleet.ask_at(reader, "legal", prompt) == Answer(cold.text, BLOCK_TOKENS)
        texts.add(cold.text)
    assert len(texts) == 3
    fleet.check_events()


def test_no_block_crosses_a_tenant(site: Site, bed: Testbed) -> None:
    fleet, prompt = Fleet(bed, site.store, [site.first, site.second]), new_prompt()
    fleet.write_at(site.first, "legal", prompt)
    # This asserts a miss, and a second copy in the store.
    fleet.write_at(site.second, "medical", prompt)
    # The control: the second engine has only the other tenant's copy.
    assert fleet.ask_at(site.second, "legal", prompt).cached_tokens == BLOCK_TOKENS
    fleet.check_events()


def test_no_block_crosses_a_revision(site: Site, bed: Testbed) -> None:
    """The router has no tenants, so only the revisions' salts keep the blocks apart."""
    fleet, prompt = Fleet(bed, site.store, [site.first, site.second, site.other], has_tenants=False), new_prompt()
    old = fleet.write_at(site.first, "", prompt)
    new = fleet.write_at(site.other, "", prompt)
    assert new.text != old.text
    # The control: the same revision hits.
    assert fleet.ask_at(site.second, "", prompt) == Answer(old.text, BLOCK_TOKENS)
    fleet.check_events()


@pytest.mark.parametrize("site", ["vllm", "sglang"], indirect=True)
def test_other_weights_load_wrong_blocks_without_cairn(site: Site) -> None:
    """The control for the test above: neither the engines nor the store keep revisions apart."""

    def ask(unit: Unit, **more: str) -> Answer:
        return answer_of(client.post(f"{unit.reader.url}/v1/completions", body_of(prompt) | more))

    prompt, before = new_prompt(), site.store.used_bytes()
    ask(site.first)
    site.store.wait_for(before + BLOCK_TOKENS * TOKEN_BYTES)
    mixed, own = ask(site.other), ask(site.other, cache_salt="own")
    assert (mixed.cached_tokens, own.cached_tokens) == (BLOCK_TOKENS, 0)
    assert mixed.text != own.text


def test_healthy_fleet_has_no_finding(site: Site, bed: Testbed) -> None:
    """The conversations exceed the engines' own caches, and all of them move once because of a drain."""
    fleet = Fleet(bed, site.store, [site.first, site.second], learn_speeds=True)
    prompts = [tokens(next(SEEDS), FIRST_TOKENS) for _ in range(USERS)]
    assert USERS * FIRST_TOKENS > 2 * GPU_TOKENS

    def turn(prompt: list[int]) -> int:
        prompt += tokens(next(SEEDS), TURN_TOKENS)
        return fleet.ask("legal", prompt)[0].cached_tokens

    end, found = time.monotonic() + FINDINGS_SECONDS, []
    for number, units in enumerate([[site.first], [site.second], [site.first, site.second]]):
        fleet.use_only(*units)
        with ThreadPoolExecutor(3) as pool:
            hits = list(pool.map(turn, prompts))
        print(f"turn {number}: {sum(hits) / sum(map(len, prompts)):.1%} of the prompt tokens were cached")
        assert number == 0 or min(hits) >= FIRST_TOKENS, hits
        found += fleet.findings()
    wait_until("all checks have had their time", lambda: time.monotonic() > end)
    assert [each for each in found + fleet.findings() if each["check"] not in OF_SPEED] == []
    fleet.check_events()


def test_credit_follows_a_conversation_to_another_engine(site: Site, bed: Testbed) -> None:
    fleet = Fleet(bed, site.store, [site.first, site.second])

    def move() -> tuple[Credit, Credit, int]:
        """Returns the second engine's credits for the tenant and for another one, and its hit."""
        prompt = new_prompt()
        fleet.write_at(site.first, "legal", prompt)
        prompt += tokens(next(SEEDS), TURN_TOKENS)
        fleet.use_only(site.second)
        own, foreign = (fleet.credits(tenant, prompt)[site.second.reader.url] for tenant in ("legal", "medical"))
        return own, foreign, fleet.ask_at(site.second, "legal", prompt).cached_tokens

    # The first move shows that the engines share the store.
    move()
    own, foreign, hit = move()
    assert hit >= BLOCK_TOKENS
    assert (own, foreign) == (Credit(shared=pytest.approx(hit, rel=0.07)), Credit())


def test_answers_stay_right_when_the_store_dies(site: Site, bed: Testbed) -> None:
    """At first, the master still lists the blocks of the dead client. This test must be the last, because it ends the store."""
    fleet = Fleet(bed, site.store, [site.first, site.second])
    prompts = [new_prompt(), new_prompt()]
    colds = [fleet.write_at(site.first, "legal", prompt) for prompt in prompts]
    fleet.use_only(site.second)
    for process, prompt, cold in zip([site.store.client, site.store.master], prompts, colds, strict=True):
        process.kill()
        began = time.monotonic()
        assert fleet.ask_at(site.second, "legal", prompt).text == cold.text
        print(f"without {process.name}, the answer took {time.monotonic() - began:.1f} s")
