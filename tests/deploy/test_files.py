"""Checks the files in deploy/ with the programs that will read them."""

import shutil
import subprocess

import pytest
from testkit import CACHE, ROOT, run, tool


def test_alert_rules():
    run("promtool", "check", "config", "deploy/prometheus/prometheus.yml")
    run("promtool", "test", "rules", "tests/deploy/alerts_test.yml")


def test_dashboard_has_grafanas_types(tmp_path):
    if not (CACHE / "node/node_modules/@grafana").exists():
        pytest.skip("Grafana's types aren't installed: tests/setup.sh needs npm for them")
    # TypeScript checks unknown fields only in literals, so the dashboard becomes part of the program.
    program = tmp_path / "dashboard.ts"
    program.write_text((ROOT / "tests/deploy/dashboard.ts").read_text() + (ROOT / "deploy/grafana/cairn.json").read_text())
    (tmp_path / "node_modules").symlink_to(CACHE / "node/node_modules")
    run("tsc", "--noEmit", "--strict", "--skipLibCheck", "--module", "nodenext", program)


def test_systemd_units(tmp_path, monkeypatch):
    units = list(shutil.copytree(ROOT / "deploy/systemd", tmp_path, dirs_exist_ok=True).glob("*.service"))
    for unit in units:
        # systemd checks that the program exists, and Cairn needn't be installed here.
        unit.write_text(unit.read_text().replace("ExecStart=/usr/bin/cairn", "ExecStart=/bin/true"))
    monkeypatch.setenv("SYSTEMD_UNIT_PATH", f"{tmp_path}:")
    # It succeeds in spite of unknown settings, and also reports problems of this machine's other units.
    done = subprocess.run([tool("systemd-analyze"), "verify", "--man=no", *units], capture_output=True, text=True, check=False)
    assert "cairn-" not in done.stderr


def test_compose_file():
    if subprocess.run([tool("docker"), "compose", "version"], check=False).returncode:
        pytest.skip("docker compose isn't installed")
    run("docker", "compose", "--file", "deploy/compose/compose.yaml", "--profile", "*", "config", "--quiet")
