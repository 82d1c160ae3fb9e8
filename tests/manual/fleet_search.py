"""Searches the smallest fleet for Cairn, for the best cache-aware rival, and for a plain balancer.

The searches assume that more engines never lower the SLO attainment. They stop at the first set-up of a size that is enough, so most
replays go into showing that one engine fewer is too few."""

import functools
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

ENGINES_MAX = 64
# llm-d's default, and the value with which `sticky` never leaves a cache.
LLM_D_TAU, ENDLESS_TAU = 286_704, 1 << 30
LEADING_POLICIES = ["lmetric", f"sticky:tau_tokens={LLM_D_TAU}"]
POLICIES = [
    *LEADING_POLICIES,
    *(f"sticky:cached_percent={percent}:tau_tokens={LLM_D_TAU}" for percent in (30, 50, 70, 90)),
    *(f"sticky:tau_tokens={tau}" for tau in (16_384, 131_072, ENDLESS_TAU)),
    "max-hit",
    "least-tokens",
]
# These ignore caches and the length of prompts, so only aggregated fleets try them.
HASHING_POLICIES = ["session", "prefix:prefix_length=65536", "chwbl:prefix_length=65536:load_percent=300"]
BALANCERS = ["least-tokens", "least-requests", "round-robin"]
# The tokens in a step of the engines that decode. A search moves to the next size. Prefill engines always have the default.
STEPS = [128, 256, 512, 1_024, 2_048, 8_192, 16_384]
# A search tries both, because only a small step protects the TPOT, and the sizes between can be worse than either.
DEFAULT_STEP, SMALL_STEP = 8_192, 512
THRESHOLDS = [0, 2_048, 4_096, 8_192, 16_384, 32_768, 65_536, 131_072]
# The search goes on from so many P/D set-ups, unless their SLO attainment is hopeless.
PD_STARTS, HOPELESS = 3, 0.05
# The best set-up, if it lacks less SLO attainment than this, tries every policy, and finer thresholds.
CLOSE = 0.015
# Close set-ups differ by this much SLO attainment by chance. A climb that followed such gains would take several times as long.
CHANCE = 0.003
# A set-up that lacks more than this is overloaded. The next size of a step can't save it, and its replays are slow.
OVERLOADED = 0.25
# A policy counts the blocks of peers as cached, or fetches them after its choice, as llm-d does.
FETCH, FETCH_AFTER = " --peer-fetch", " --peer-fetch --fetch-after-routing"


class Setup(NamedTuple):
    policy: str
    routers: int
    engines: int
    # 0: aggregated.
    prefill: int = 0
    # Requests with more uncached tokens are disaggregated. `kv` chooses by itself.
    threshold: int = 0
    # Empty without peer fetch.
    fetch: str = ""
    step: int = DEFAULT_STEP

    def options(self) -> str:
        fleet = f"--prefill {self.prefill} --decode {self.engines - self.prefill}" if self.prefill else f"--engines {self.engines}"
        split = f" --split {self.threshold}" if self.prefill and self.policy != "kv" else ""
        step = "" if self.step == DEFAULT_STEP else f" --{'decode-' if self.prefill else ''}step-tokens {self.step}"
        return f"--policies {self.policy} --routers {self.routers} {fleet}{split}{step}{self.fetch}"

    @classmethod
    def parse(cls, options: str) -> "Setup":
        fetch = next(each for each in (FETCH_AFTER, FETCH, "") if options.endswith(each))
        words = options.removesuffix(fetch).split()
        values = dict(zip(words[::2], words[1::2], strict=True))
        routers, engines, prefill, decode, split = (
            int(values.get(f"--{name}", 0)) for name in ("routers", "engines", "prefill", "decode", "split")
        )
        step = int(values.get("--step-tokens") or values.get("--decode-step-tokens") or DEFAULT_STEP)
        return cls(values["--policies"], routers, engines + prefill + decode, prefill, split, fetch, step)

    def resized(self, engines: int) -> "Setup":
        prefill = max(1, round(engines * self.prefill / self.engines)) if self.prefill else 0
        return self._replace(engines=engines, prefill=min(prefill, engines - 1))


class Score(NamedTuple):
    """Higher is better."""

    # Minus the number of overlays that the set-up hasn't passed. A search tries them in order, until one fails.
    overlays: int
    # The SLO attainment on the overlay that failed, minus the goal.
    margin: float


ENOUGH = Score(0, 0.0)
Judge = Callable[[Setup], Score]
# The set-ups that are worth a replay, given one of the same size.
Space = Callable[[Judge, Setup], Iterator[Setup]]


def best_of(judge: Judge, setups: Iterable[Setup]) -> Setup:
    """The first set-up that is enough, or else the best one."""
    tried = []
    for setup in setups:
        if judge(setup) >= ENOUGH:
            return setup
        tried.append(setup)
    return max(tried, key=judge)


def climb(judge: Judge, setup: Setup, neighbours: Space) -> Setup:
    """Hill climbing: goes to the first clearly better neighbour, until the set-up is enough or has none."""

    def is_better(other: Setup) -> bool:
        overlays, margin = judge(setup)
        return judge(other) > Score(overlays, margin + CHANCE)

    while judge(setup) < ENOUGH and (better := next(filter(is_better, neighbours(judge, setup)), None)):
        setup = better
    return setup


def ratios(_: Judge, setup: Setup) -> Iterator[Setup]:
    if setup.prefill:
        yield from (setup._replace(prefill=n) for n in (setup.prefill - 1, setup.prefill + 1) if 0 < n < setup.engines)


def next_steps(judge: Judge, setup: Setup) -> Iterator[Setup]:
    if judge(setup).margin < -OVERLOADED:
        return
    at = STEPS.index(setup.step)
    yield from (setup._replace(step=step) for step in STEPS[max(at - 1, 0) : at + 2] if step != setup.step)


def both_steps(setup: Setup) -> list[Setup]:
    """The set-up, and the same with the default step or a small one, whichever it lacks."""
    return [setup, setup._replace(step=DEFAULT_STEP if setup.step <= 2 * SMALL_STEP else SMALL_STEP)]


def best_step(judge: Judge, seed: Setup) -> Iterator[Setup]:
    yield climb(judge, best_of(judge, both_steps(seed)), next_steps)


def ratios_and_steps(judge: Judge, setup: Setup) -> Iterator[Setup]:
    yield from next_steps(judge, setup)
    yield from ratios(judge, setup)


def small_changes(judge: Judge, setup: Setup, is_thorough: bool = False) -> Iterator[Setup]:
    def scaled(factor: float, prefill: int) -> Setup:
        return setup._replace(prefill=prefill, threshold=round(setup.threshold * factor / 256) * 256 if setup.threshold else 1_024)

    is_close = is_thorough and judge(setup).margin > -CLOSE
    yield from next_steps(judge, setup)
    yield from (setup._replace(policy=policy) for policy in LEADING_POLICIES)
    if setup.prefill:
        for factor in (3 / 4, 7 / 8, 15 / 16) if is_close else (3 / 4,):
            yield from (scaled(each, setup.prefill) for each in (1 / factor, factor))
    yield from ratios(judge, setup)
    yield setup._replace(routers=3 - setup.routers)
    if setup.fetch:
        yield setup._replace(fetch=FETCH if setup.fetch == FETCH_AFTER else FETCH_AFTER)
    if is_close:
        yield from (scaled(3 / 4 if other.prefill > setup.prefill else 4 / 3, other.prefill) for other in ratios(judge, setup))
        yield from (setup._replace(policy=policy) for policy in POLICIES)


def climbs(judge: Judge, starts: list[Setup]) -> Iterator[Setup]:
    """Climbs from the best start, and from each other one that isn't hopeless. The highest peak is then searched thoroughly."""
    yield from starts
    ranked = sorted(dict.fromkeys(starts), key=judge, reverse=True)
    hopeful = (start for start in ranked if start == ranked[0] or judge(start).margin > -HOPELESS)
    peak = best_of(judge, (climb(judge, start, small_changes) for start in hopeful))
    yield climb(judge, peak, functools.partial(small_changes, is_thorough=True))


def nearby_cairns(judge: Judge, seed: Setup) -> Iterator[Setup]:
    """Only the ratio and the step vary."""
    yield climb(judge, best_of(judge, both_steps(seed)), ratios_and_steps)


def cairn_setups(judge: Judge, seed: Setup) -> Iterator[Setup]:
    """Also starts from the other layout."""
    yield from nearby_cairns(judge, seed)
    yield from nearby_cairns(judge, seed._replace(prefill=0 if seed.prefill else seed.engines // 2))


def nearby_rivals(judge: Judge, seed: Setup) -> Iterator[Setup]:
    """Climbs from the seed, with both steps. Also climbs from the best policy on aggregated engines, which need small steps."""
    yield seed
    aggregated = (Setup(policy, 1, seed.engines, fetch=seed.fetch, step=SMALL_STEP) for policy in LEADING_POLICIES)
    yield from climbs(judge, [*both_steps(seed), best_of(judge, aggregated)])


def rival_setups(judge: Judge, seed: Setup) -> Iterator[Setup]:
    """Also races every policy on aggregated engines, and every threshold at its best ratio. Then climbs from the best of both kinds."""
    yield from nearby_rivals(judge, seed)
    for start in both_steps(Setup("lmetric", 1, seed.engines, fetch=seed.fetch)):
        aggregated = best_of(judge, (start._replace(policy=policy) for policy in POLICIES + HASHING_POLICIES))
        yield aggregated
        # The higher the threshold, the fewer prefill engines are best. So each ratio begins at the one before.
        ridge, prefill = [], seed.engines * 2 // 3
        for threshold in THRESHOLDS if prefill else []:
            ridge.append(climb(judge, start._replace(prefill=prefill, threshold=threshold), ratios))
            prefill = ridge[-1].prefill
            yield ridge[-1]
        yield from climbs(judge, [aggregated, *sorted(ridge, key=judge)[-PD_STARTS:]])


def balancer_setups(judge: Judge, seed: Setup) -> Iterator[Setup]:
    """Races the plain policies with the seed's best step. The winner gets its own best step."""
    [seed] = best_step(judge, seed)
    yield seed
    yield from best_step(judge, best_of(judge, (seed._replace(policy=policy) for policy in BALANCERS)))


def smallest(judge: Judge, space: Space, guess: Setup) -> tuple[Setup, Setup | None]:
    """The smallest set-up that is enough, and the best one with one engine fewer. `judge` must cache its results."""
    # Showing that a size is too small takes many replays, so the search first looks for any fleet that is enough.
    best = best_of(judge, (guess.resized(guess.engines + more) for more in range(4)))
    while judge(best) < ENOUGH:
        if best.engines >= ENGINES_MAX:
            raise ValueError(f"{best.engines} engines are too few; check that an idle engine meets the SLOs")
        best = best_of(judge, space(judge, best.resized(best.engines + 2)))
    while best.engines > 1:
        fewer = best_of(judge, space(judge, best.resized(best.engines - 1)))
        if judge(fewer) < ENOUGH:
            return best, fewer
        best = fewer
    return best, None


def smallest_balanced(judge: Judge, guess: int, most: int) -> Setup:
    """The smallest aggregated fleet behind a plain balancer; or the best of `most` engines, if those are too few."""
    for engines in (min(guess, most), most):
        best = best_of(judge, balancer_setups(judge, Setup(BALANCERS[0], 1, engines, step=SMALL_STEP)))
        if judge(best) >= ENOUGH:
            return smallest(judge, balancer_setups, best)[0]
    return best
