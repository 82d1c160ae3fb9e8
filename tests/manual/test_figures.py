"""The replayed figures in the manual are those of this program. CAIRN_BLESS=1 rewrites them."""

import difflib
import functools
import json
import os
import subprocess

import pytest
from figures import refreshed
from testkit import ROOT, cairn_binary

PAGES = [page for page in sorted((ROOT / "docs").rglob("*.md")) if "replay" in page.read_text()]


@functools.cache
def replay(arguments):
    data = os.environ.get("CAIRN_DATA") or None
    if not data and not any(argument.startswith("synthetic:") for argument in arguments):
        pytest.skip("the figures of public traces aren't checked: set CAIRN_DATA")
    return json.loads(subprocess.check_output(["nice", cairn_binary(), "replay", *arguments, "--threads", "1", "--json"], cwd=data))


@pytest.mark.figures
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_figures_are_current(page):
    written = page.read_text()
    current = refreshed(written, replay)
    if current != written and os.environ.get("CAIRN_BLESS") == "1":
        page.write_text(current)
    elif current != written:
        changes = "".join(difflib.unified_diff(written.splitlines(True), current.splitlines(True), page.name, "replayed", n=0))
        pytest.fail(f"run `CAIRN_BLESS=1 cargo xtask verify figures`, and check the conclusions next to these rows:\n{changes}")


COMMAND = "```sh\n# a comment\ncairn replay --trace t \\\n  --seeds 1\n```\n\n"
COMMENT = "<!-- replayed: {hit:.0%} -->\n\n"
TABLE = "| load | `--policies a` | `--policies b` |\n|---|---|---|\n| `fast`: `--speed 2` | 1 % | 2 % |\n"


def test_cell_has_the_options_of_its_row_and_column():
    hits = {"--trace t --seeds 1 --speed 2 --policies a": 0.25, "--trace t --seeds 1 --speed 2 --policies b": 0.5}
    page = COMMAND + COMMENT + TABLE + "\nText.\n"
    assert refreshed(page, lambda arguments: {"runs": [{"hit": hits[" ".join(arguments)]}]}) == page.replace("1 % | 2 %", "25 % | 50 %")


@pytest.mark.parametrize(
    ("page", "error"),
    [
        (COMMAND + TABLE, "line 7: these figures follow a replay"),
        (COMMAND + "## Other\n\n" + COMMENT + TABLE, "must stand between"),
        (COMMAND + COMMENT + "Text.\n\n" + TABLE, "must stand between"),
        (COMMAND + COMMENT + TABLE, "one run"),
    ],
    ids=["no comment", "no command", "no table", "two runs"],
)
def test_figures_that_cannot_be_checked_are_an_error(page, error):
    with pytest.raises(ValueError, match=error):
        refreshed(page, lambda _: {"runs": [{}, {}]})
