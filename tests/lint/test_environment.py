"""Tests don't depend on the variables and signals of their caller."""

import os
import re
import signal
import subprocess
import sys

from testkit import ROOT


def test_child_gets_no_variable_of_a_flag_and_no_ignored_signal():
    sources = "".join(path.read_text() for path in ROOT.glob("crates/*/src/**/*.rs"))
    # CAIRN_PEERS_DIR is an input of tests as well.
    names = set(re.findall(r'\benv = "(\w+)"', sources)) - {"CAIRN_PEERS_DIR"}
    assert "CAIRN_ROUTER" in names
    env = os.environ | dict.fromkeys([*names, "http_proxy"], "from-caller")
    script = "import conftest, os; os.execlp('sh', 'sh', '-c', 'env | grep from-caller; kill -HUP $$')"
    done = subprocess.run(["nohup", sys.executable, "-c", script], cwd=ROOT / "tests", env=env, capture_output=True, text=True, check=False)
    assert done.stdout == "", "add these variables to tests/environment.txt"
    assert done.returncode == -signal.SIGHUP, done.stderr
