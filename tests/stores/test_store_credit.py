"""What routers credit for the writes that real vLLM announces to Mooncake's store, which reports no removals."""

from collections.abc import Iterator

import client
import mooncake_recipes
import pytest
import store_fleet
from mooncake_recipes import Store
from processes import VLLM_DIR
from store_fleet import BLOCK_TOKENS, Credit, Fleet, Unit, answer_of, body_of, new_prompt
from testbed import Testbed
from testkit import wait_until

pytestmark = pytest.mark.soak
# Not in a conftest.py, which pytest would import before `--newest-vllm` has chosen the installation.
network, bed = store_fleet.network, store_fleet.bed

# Two prompts, and eight.
GPU_TOKENS, CPU_TOKENS = 2_240, 8_192
# As in crates/ingest/src/mirror/connector.rs.
TIER_PER_GPU = 32
IN_STORE = Credit(shared=BLOCK_TOKENS)


@pytest.fixture(scope="module")
def store(start, tmp_path_factory: pytest.TempPathFactory) -> Store:
    return start(Store(tmp_path_factory.mktemp("store")))


@pytest.fixture(scope="module")
def units(store: Store, start, tmp_path_factory: pytest.TempPathFactory) -> list[Unit]:
    """The last two engines have a CPU cache of their own. Its connector prefers a layout, so they share no blocks with the first two."""
    folder, model = tmp_path_factory.mktemp("engines"), VLLM_DIR / "model"
    sizes = enumerate((0, 0, CPU_TOKENS, CPU_TOKENS))
    engines = [start(mooncake_recipes.vllm("both", f"engine-{at}", model, folder, GPU_TOKENS, size)) for at, size in sizes]
    for engine in engines:
        engine.wait()
    return [Unit("v1", {"both": engine}) for engine in engines]


@pytest.fixture
def fleet(bed: Testbed, store: Store, units: list[Unit]) -> Iterator[Fleet]:
    started = Fleet(bed, store, units)
    yield started
    started.check_events()


def push_out(unit: Unit, prompts: int = 3) -> None:
    """Replaces the content of an engine's GPU cache."""
    for _ in range(prompts):
        answer_of(client.post(f"{unit.reader.url}/v1/completions", body_of(new_prompt())))


def wait_for(fleet: Fleet, prompt: list[int], expected: dict[Unit, Credit]) -> None:
    fleet.use_only(*expected)
    by_url = {unit.reader.url: credit for unit, credit in expected.items()}
    wait_until(f"the credits are {by_url}", lambda: by_url.items() <= fleet.credits("legal", prompt).items(), seconds=20)


def test_write_is_credited_to_the_engines_of_its_layout_and_one_tenant(fleet: Fleet, units: list[Unit]) -> None:
    (plain, other, cached, _), prompt = units, new_prompt()
    fleet.write_at(plain, "legal", prompt)
    wait_for(fleet, prompt, {plain: Credit(gpu=BLOCK_TOKENS), other: IN_STORE, cached: Credit()})
    assert set(fleet.credits("medical", prompt).values()) == {Credit()}


def test_lost_blocks_keep_their_credit_once_written_again(fleet: Fleet, store: Store, units: list[Unit]) -> None:
    plain, prompt = units[0], new_prompt()
    fleet.write_at(plain, "legal", prompt)
    push_out(plain)
    store.empty()
    # The router can't know of the loss, so the miss is a surprise.
    wait_for(fleet, prompt, dict.fromkeys(units[:2], IN_STORE))
    fleet.write_at(plain, "legal", prompt)
    push_out(plain)
    wait_for(fleet, prompt, dict.fromkeys(units[:2], IN_STORE))
    assert fleet.ask_at(plain, "legal", prompt).cached_tokens == BLOCK_TOKENS


def test_own_cpu_cache_is_credited_only_to_its_engine(fleet: Fleet, store: Store, units: list[Unit]) -> None:
    (other, cached), prompt = units[2:], new_prompt()
    fleet.write_at(cached, "legal", prompt)
    store.empty()
    push_out(cached)
    wait_for(fleet, prompt, {other: Credit(), cached: Credit(cpu=BLOCK_TOKENS)})
    assert fleet.ask_at(other, "legal", prompt).cached_tokens == 0
    assert fleet.ask_at(cached, "legal", prompt).cached_tokens == BLOCK_TOKENS


def test_credit_ends_after_a_multiple_of_the_gpu_cache(fleet: Fleet, units: list[Unit]) -> None:
    plain, prompt = units[0], new_prompt()
    fleet.write_at(plain, "legal", prompt)
    prompts_max = TIER_PER_GPU * GPU_TOKENS // BLOCK_TOKENS
    push_out(plain, prompts_max - 5)
    wait_for(fleet, prompt, dict.fromkeys(units[:2], IN_STORE))
    push_out(plain, 10)
    wait_for(fleet, prompt, dict.fromkeys(units[:2], Credit()))
