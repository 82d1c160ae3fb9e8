"""The soak's part `old-tests` accepts exactly the listed failures, and users are told of each."""

from pathlib import Path

import old_tests
import pytest
from old_failures import EXPECTED
from testkit import ROOT, version

SUITE = """
import pytest

@pytest.fixture
def released(): ...

@pytest.fixture
def broken_teardown():
    yield
    raise OSError

def test_passes(): ...
def test_fails(): assert False
def test_skips(): pytest.skip()
def test_teardown(broken_teardown): ...
def test_mixed(released): assert False

# The plugin gives listed tests this marker.
@pytest.mark.xfail
@pytest.mark.parametrize("passes", [True, False])
def test_listed(passes): assert passes
"""


@pytest.mark.parametrize(
    ("outcomes", "listed", "faults"),
    [
        ({"a": "passed", "b": "failed"}, ["b"], []),
        ({"a": "failed", "b": "failed"}, ["b"], ["a isn't listed in old_failures.py"]),
        ({"a": "passed"}, ["a"], ["a is listed, but passes"]),
        ({"a": "passed"}, ["b"], ["b is listed, but isn't among the tests"]),
    ],
)
def test_exactly_the_listed_tests_must_fail(outcomes: old_tests.Outcomes, listed: list[str], faults: list[str]) -> None:
    assert old_tests.faults(outcomes, listed) == faults


def test_each_outcome_is_read_from_pytest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(old_tests, "TREE", tmp_path)
    (tmp_path / "test_a.py").write_text(SUITE)
    outcomes = old_tests.run(Path("cairn"), ["-n", "1"])
    assert {test.removeprefix("test_a.py::test_"): outcome for test, outcome in outcomes.items()} == {
        "passes": "passed",
        "fails": "failed",
        "skips": "skipped",
        "teardown": "failed",
        "listed[True]": "passed",
        "listed[False]": "failed",
    }
    with pytest.raises(SystemExit, match="didn't run all tests"):
        old_tests.run(Path("cairn"), ["test_missing.py"])


def test_changelog_has_each_listed_change() -> None:
    section = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {version()}\n")[2].partition("\n## ")[0]
    steps = section.partition("\n### Upgrade steps\n")[2].partition("\n### ")[0]
    assert [each.changelog for each in EXPECTED if not (each.gain and each.changelog and each.changelog in section)] == []
    assert [each.upgrade_step for each in EXPECTED if each.upgrade_step and each.upgrade_step not in steps] == []
