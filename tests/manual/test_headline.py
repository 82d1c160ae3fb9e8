"""The searches and the traffic behind the README's chart."""

import functools
import gzip
import json
import math
import re
from xml.etree import ElementTree

import aggregated
import pytest
from fleet_search import ENOUGH, FETCH, FETCH_AFTER, Score, Setup, cairn_setups, nearby_rivals, rival_setups, smallest, smallest_balanced
from headline import (
    BALANCER_SAVING,
    CHART,
    COUNTS_HEAD,
    LOADS,
    MANUAL,
    PRICE,
    README,
    RIVAL_SAVING,
    SETUPS_HEAD,
    Need,
    Result,
    Trace,
    counts_in,
    manual_with,
    overlaid,
    readme_with,
    rows_of,
    score,
    setups_in,
)
from headline_chart import Counts, chart
from testkit import ROOT

STICKY = "sticky:cached_percent=50:tau_tokens=286704"


def judge_by(attainment):
    return functools.cache(lambda setup: score([Result(attainment(setup), 0)] * 2))


def layouts(aggregated):
    """P/D needs 7 prefill and 4 decode engines."""
    return judge_by(lambda it: min(it.prefill / 7, (it.engines - it.prefill) / 4) if it.prefill else it.engines / aggregated)


@pytest.mark.parametrize("guess", [(1, 0), (4, 3), (11, 0), (30, 2)], ids=str)
@pytest.mark.parametrize(("aggregated", "best"), [(1, (1, 0)), (9, (9, 0)), (14, (11, 7))])
def test_search_finds_the_best_layout_from_any_guess(guess, aggregated, best):
    assert smallest(layouts(aggregated), cairn_setups, Setup("kv", 2, *guess))[0] == Setup("kv", 2, *best)


def test_right_guess_needs_few_replays():
    judge = layouts(14)
    smallest(judge, cairn_setups, Setup("kv", 2, 11, 7))
    assert judge.cache_info().misses <= 12


@pytest.mark.parametrize("step", [128, 1_024, 16_384])
@pytest.mark.parametrize(
    "search",
    [
        lambda judge: smallest(judge, cairn_setups, Setup("kv", 2, 12, 7))[0],
        lambda judge: smallest(judge, nearby_rivals, Setup("lmetric", 1, 12, 7))[0],
        lambda judge: smallest(judge, rival_setups, Setup("lmetric", 1, 12, 7))[0],
        lambda judge: smallest(judge, aggregated.best_step, Setup("kv", 2, 12))[0],
        lambda judge: smallest(judge, aggregated.every_policy, Setup("lmetric", 1, 12))[0],
        lambda judge: smallest_balanced(judge, 12, 24),
    ],
    ids=["Cairn", "nearby rival", "rival", "aggregated Cairn", "aggregated rival", "balancer"],
)
def test_every_side_gets_its_best_step(search, step):
    best = search(judge_by(lambda it: 0.951 + 0.02 * (it.engines - 10) - 0.005 * abs(math.log2(it.step / step))))
    assert (best.engines, best.step) == (10, step) and Setup.parse(best.options()) == best


@pytest.mark.parametrize("guess", [Setup("lmetric", 1, 16), Setup("max-hit", 2, 9, 6)], ids=str)
def test_rival_gets_its_best_policy_threshold_ratio_and_routers(guess):
    def attainment(setup):
        """Ten engines are enough only at the peak."""
        distance = abs(setup.prefill - 4) + abs(math.log2((setup.threshold + 1) / 12_000))
        losses = 0.02 * max(0, distance - 0.2) + 0.005 * (setup.policy != STICKY) + 0.005 * (setup.routers != 2)
        return 0.951 + 0.02 * (setup.engines - 10) - losses

    judge = judge_by(attainment)
    best, fewer = smallest(judge, rival_setups, guess)
    assert best[:4] == (STICKY, 2, 10, 4) and fewer.engines == 9


@pytest.mark.parametrize("policy", ["round-robin", "least-tokens"])
@pytest.mark.parametrize(("guess", "most", "engines"), [(30, 30, 17), (10, 30, 17), (17, 17, 17), (18, 12, 12)])
def test_balancer_gets_its_best_policy_up_to_the_cap(policy, guess, most, engines):
    judge = judge_by(lambda it: 0.95 + 0.01 * (it.engines - (17 if it.policy == policy else 20)))
    assert smallest_balanced(judge, guess, most)[:3] == (policy, 1, engines)


def test_slos_out_of_reach_are_an_error():
    with pytest.raises(ValueError, match="too few"):
        smallest(lambda _: Score(-2, -0.4), cairn_setups, Setup("kv", 2, 8))


def test_rival_tries_both_ways_to_fetch():
    def judge(setup: Setup) -> Score:
        assert setup.fetch and Setup.parse(setup.options()) == setup
        return ENOUGH if setup.engines >= (9 if setup.fetch == FETCH else 10) else Score(-2, -0.01)

    assert smallest(judge, rival_setups, Setup("lmetric", 2, 12, 6, 768, FETCH_AFTER))[0].engines == 9


def test_count_must_hold_on_both_overlays():
    good, close = Result(0.96, 0), Result(0.949, 0)
    assert ENOUGH == score([good, good]) > score([good, close]) > score([close])


def test_fleet_whose_late_requests_wait_for_minutes_is_not_enough():
    assert Result(0.951, 59_000).margin() >= 0 > Result(0.99, 61_000).margin() > Result(0.99, 368_000).margin()


def test_rows_and_figures_are_written_and_replaced():
    readme, manual = (ROOT / README).read_text(), (ROOT / MANUAL).read_text()
    for setups, wait_ms, balanced, savings in (
        ([Setup("kv", 2, 11, 7), Setup(STICKY, 1, 14)], 26e3, "18", ["38", "21"]),
        ([Setup("kv", 2, 3), Setup(STICKY, 2, 4, 1, 512)], 13e3, "6 are too few: SLO attainment is 50.1 %", ["50", "25"]),
    ):
        ours, theirs = (Need(it, [Result(0.96, 1e4), Result(0.96, ms)], None) for it, ms in zip(setups, (wait_ms, 1e4), strict=True))
        for load in reversed(LOADS.values()):
            manual = manual_with(manual, load, (ours, theirs, balanced))
        readme = readme_with(readme, manual)
        assert all(setups_in(rows_of(load, manual, SETUPS_HEAD)) == setups for load in LOADS.values())
        engines = (setups[0].engines, setups[1].engines, int(balanced.split()[0]), balanced.isdigit())
        assert counts_in(manual) == [Counts(load.label, load.tpot_ms, *engines) for load in LOADS.values()]
        assert PRICE.findall(readme) == [str(wait_ms / 1e4)]
        assert BALANCER_SAVING.findall(readme) + RIVAL_SAVING.findall(readme) == savings


def test_counts_agree_with_the_recorded_setups():
    manual = (ROOT / MANUAL).read_text()
    for load in LOADS.values():
        ours, theirs = (Need(setup, [], None).amount() for setup in setups_in(rows_of(load, manual, SETUPS_HEAD)))
        assert rows_of(load, manual, COUNTS_HEAD).startswith(f"{load.first_cells()} {ours} | {theirs} |")


def test_readme_and_its_chart_agree_with_the_manual():
    readme, manual = (ROOT / README).read_text(), (ROOT / MANUAL).read_text()
    remedy = "run `tests/manual/headline.py --draw`"
    assert f"]({CHART})" in readme and readme_with(readme, manual) == readme, remedy
    assert (ROOT / CHART).read_text() == chart(counts_in(manual)), remedy
    [chat, *agents] = counts_in(manual)
    assert "For chat, it saves only one" in readme and chat.balancer - chat.cairn == 1
    assert "less than half" in readme and all(not each.balancer_is_enough for each in agents)
    assert "at most two engines" in readme and max(each.rival - each.cairn for each in counts_in(manual)) == 2


def test_aggregated_table_agrees_with_the_manual():
    readme, manual = (ROOT / README).read_text(), (ROOT / MANUAL).read_text()
    for name in aggregated.NAMES:
        load = LOADS[name]
        row = rows_of(load, readme, aggregated.HEAD)
        assert row.endswith(f" | {aggregated.balancer_cell(load, manual)} |\n"), "run `tests/manual/aggregated.py`"


def test_aggregated_rival_gets_its_best_policy_and_routers():
    judge = judge_by(lambda it: 0.951 + 0.02 * (it.engines - 10) - 0.005 * (it.policy != STICKY) - 0.005 * (it.routers != 2))
    assert smallest(judge, aggregated.every_policy, Setup("lmetric", 1, 14))[0] == Setup(STICKY, 2, 10)


def test_bars_have_the_lengths_and_numbers_of_their_sides():
    drawn = ElementTree.fromstring(chart([Counts("a & b", 50, 2, 5, 10, False), Counts("c", 25, 1, 4, 8, True)]))
    shapes = list(drawn)
    bars = [(bar, number) for bar, number in zip(shapes, shapes[1:], strict=False) if "d" in bar.attrib]
    lengths = [int(re.findall(r"h(\d+)", bar.get("d"))[0]) for bar, _ in bars]
    assert [bar.get("class") for bar, _ in bars] == ["balancer", "rival", "cairn"] * 2
    assert [number.text for _, number in bars] == ["more than 10", "5", "2", "8", "4", "1"]
    assert [length / lengths[-1] for length in lengths] == [10, 5, 2, 8, 4, 1]


def test_copies_share_no_blocks_and_overlays_differ(tmp_path):
    turns = [{"timestamp": ms, "input_length": 512, "output_length": 1, "hash_ids": [7]} for ms in (0, 10)]
    (tmp_path / "t.gz").write_bytes(gzip.compress("\n".join(map(json.dumps, turns)).encode()))
    first, second = (overlaid(Trace("t", 1), 2, tmp_path, overlay) for overlay in (0, 1))
    blocks = [json.loads(line)["hash_ids"] for line in first.splitlines()]
    assert [blocks.index(each) for each in blocks] == [0, 0, 2, 2] and first != second
