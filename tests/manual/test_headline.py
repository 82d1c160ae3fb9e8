"""The search and the traffic behind the table of the README."""

import gzip
import json

import pytest
from headline import LOADS, Layout, Trace, layouts_in, overlaid, page_with, row_of, score, smallest
from testkit import ROOT


def attainment(layout, aggregated):
    """P/D needs 7 prefill and 4 decode engines."""
    engines, prefill = layout
    return min(1, prefill / 7, (engines - prefill) / 4) if prefill else min(1, engines / aggregated)


@pytest.mark.parametrize("guess", [Layout(1, 0), Layout(4, 3), Layout(11, 0), Layout(30, 2)], ids=str)
@pytest.mark.parametrize(("aggregated", "best"), [(1, Layout(1, 0)), (9, Layout(9, 0)), (14, Layout(11, 7))])
def test_search_finds_the_best_layout_from_any_guess(guess, aggregated, best):
    assert smallest(lambda layout: attainment(layout, aggregated), guess) == best


def test_right_guess_needs_five_replays():
    replayed = []
    smallest(lambda layout: replayed.append(layout) or attainment(layout, 14), Layout(11, 7))
    assert len(replayed) == 5


def test_slos_out_of_reach_are_an_error():
    with pytest.raises(ValueError, match="too few"):
        smallest(lambda _: 0.5, Layout(8, 0))


def test_rows_are_added_to_the_readme_and_replaced():
    page = (ROOT / "README.md").read_text()
    for layouts in [Layout(11, 7), Layout(14, 0)], [Layout(3, 0), Layout(4, 1)]:
        for load in reversed(LOADS.values()):
            page = page_with(page, load, *layouts)
        assert all(layouts_in(row_of(load, page)) == layouts and page.count(load.first_cells()) == 1 for load in LOADS.values())


def test_copies_share_no_blocks(tmp_path):
    turns = [{"timestamp": ms, "input_length": 512, "output_length": 1, "hash_ids": [7]} for ms in (0, 10)]
    (tmp_path / "t.gz").write_bytes(gzip.compress("\n".join(map(json.dumps, turns)).encode()))
    blocks = [json.loads(line)["hash_ids"] for line in overlaid(Trace("t", 1), 2, tmp_path).splitlines()]
    assert [blocks.index(each) for each in blocks] == [0, 0, 2, 2]


def test_fleet_whose_late_requests_wait_for_minutes_is_not_enough():
    assert score(0.951, 59_000) >= 0.95 > score(0.99, 61_000) > score(0.99, 368_000)
