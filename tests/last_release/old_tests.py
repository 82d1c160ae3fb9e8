"""Runs the last release's own tests, unchanged, against the program under test. Usage: old_tests.sh [FILE OR TEST]...

The status is 1 unless exactly the tests in old_failures.py fail. This file is also a plugin of the pytest that runs them.
"""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

import pytest
from old_failures import EXPECTED

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
TREE = TARGET / "old-tests"
OUTCOMES = "outcomes.json"
# Arguments of pytest, with the processes that `verify` gives each suite.
SUITES = (
    "tests/field -n 8 --dist worksteal",
    "tests/clients tests/console tests/gateway tests/deploy/test_config_check.py -n 3 --dist loadfile",
    "tests/reference",
)

# Whether each test has "passed", "failed" or was "skipped", by its id.
Outcomes = dict[str, str]


def main(chosen: list[str]) -> int:
    # Only here, because the plugin must leave these names to the modules of the old tree.
    sys.path += [str(ROOT / "tests"), str(ROOT / "tests/fixtures")]
    from releases import RELEASES
    from testkit import cairn_binary

    try:
        program = cairn_binary()
    except pytest.fail.Exception as error:
        sys.exit(str(error))
    unpack(RELEASES[-1])

    outcomes: Outcomes = {}
    for arguments in [chosen] if chosen else map(str.split, SUITES):
        outcomes |= run(program, arguments)
    listed = {test for change in EXPECTED for test in change.tests if not chosen or test in outcomes}

    found = faults(outcomes, listed)
    for fault in found:
        print(f"FAILED {fault}")
    return 1 if found else 0


def faults(outcomes: Outcomes, listed: Collection[str]) -> list[str]:
    """Where the outcomes differ from the list of expected failures."""
    found = [f"{test} isn't listed in old_failures.py" for test in outcomes if outcomes[test] == "failed" and test not in listed]
    found += [f"{test} is listed, but passes" for test in listed if outcomes.get(test) == "passed"]
    found += [f"{test} is listed, but isn't among the tests" for test in listed if test not in outcomes]
    return sorted(found)


def unpack(commit: str) -> None:
    sources = subprocess.run(["git", "-C", ROOT, "archive", commit], stdout=subprocess.PIPE, check=False)
    if sources.returncode:
        sys.exit(f"this clone lacks the commit {commit}; run `git fetch --unshallow`")

    shutil.rmtree(TREE, ignore_errors=True)
    TREE.mkdir(parents=True)
    subprocess.run(["tar", "-x"], input=sources.stdout, cwd=TREE, check=True)
    # Tests read from this file which version the program must report.
    shutil.copy(ROOT / "Cargo.toml", TREE)


def run(program: Path, arguments: list[str]) -> Outcomes:
    command = [sys.executable, "-m", "pytest", "-p", "old_tests", "--color=no", *arguments]
    environment = os.environ | {"CAIRN_BIN": str(program), "PYTHONPATH": str(Path(__file__).resolve().parent)}
    (TREE / OUTCOMES).unlink(missing_ok=True)
    status = subprocess.run(command, cwd=TREE, env=environment, check=False).returncode
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        sys.exit(f"pytest {' '.join(arguments)} didn't run all tests: status {status}")
    return dict(json.loads((TREE / OUTCOMES).read_text()))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """Leaves out the tests of clusters with the release before the last one, and keeps expected failures out of pytest's report."""
    mixed = [item for item in items if "released" in item.fixturenames]
    config.hook.pytest_deselected(items=mixed)
    items[:] = [item for item in items if item not in mixed]

    gains = {test: change.gain for change in EXPECTED for test in change.tests}
    for item in items:
        if item.nodeid in gains:
            item.add_marker(pytest.mark.xfail(reason=gains[item.nodeid]))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        return

    # Failures come last, because a test that has passed can still fail in its teardown.
    kinds = {"skipped": ["skipped"], "passed": ["passed", "xpassed"], "failed": ["xfailed", "failed", "error"]}
    reports = terminalreporter.stats
    outcomes = {report.nodeid: outcome for outcome, names in kinds.items() for name in names for report in reports.get(name, [])}
    (config.invocation_params.dir / OUTCOMES).write_text(json.dumps(outcomes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
