"""Starts roles of both programs with the same random settings. What the old program starts with must still start.

The settings are the numbers and switches that the old program prints, so a new release brings its own. Addresses and paths never vary.
"""

import random
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from difference import Case, Difference, Programs
from roles import NotStarted, Process, toml
from testkit import HANG_SECONDS, Port

ROLES = "router", "router", "index", "agent"
SETTINGS_TRIED = 8
# Tests download nothing.
FIXED = "download_tokenizers"


def defaults_in(table: dict[str, Any], path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], float]]:
    """The path and the value of each number and switch."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from defaults_in(value, (*path, name))
        elif isinstance(value, int | float) and name != FIXED:
            yield (*path, name), value


def other_value(default: float, draw: random.Random) -> float:
    if isinstance(default, bool):
        return not default
    # 0 often means "none", as for an SLO.
    usual = default or draw.choice([4, 20])
    return type(default)(draw.choice([0, 1, usual / 10, usual / 2, usual, usual * 2, usual * 10]))


def with_setting(settings: dict[str, Any], path: tuple[str, ...], value: float) -> dict[str, Any]:
    name = path[0]
    return settings | {name: with_setting(settings.get(name, {}), path[1:], value) if path[1:] else value}


def start_error(program: Path, role: str, settings: dict[str, Any], parent: Path) -> str | None:
    """Why the role doesn't start; `None` if it does."""
    folder = Path(tempfile.mkdtemp(dir=parent))
    with ExitStack() as stack:
        own, absent = Port(), Port()
        stack.callback(own.release)
        stack.callback(absent.release)
        # A role starts although nothing listens at the addresses of its index and its engine.
        others = {"index": [f"http://{absent}"], "engine": [{"url": f"http://{absent}"}]}
        places: dict[str, dict[str, object]] = {
            "router": {"listen": str(own), "download_tokenizers": False, **others},
            "index": {"listen": str(own)},
            "agent": {**others},
        }
        config = folder / f"{role}.toml"
        config.write_text(toml(settings | places[role] | {"data_dir": str(folder / "data")}))
        process = Process(role, [str(program), role, "--json", "--end-with-stdin", "--config", str(config)], folder)
        stack.callback(process.kill)
        try:
            process.first_line()
        except NotStarted as error:
            return str(error).strip()
    return None


def draw_settings(old: Path, role: str, draw: random.Random, folder: Path) -> dict[str, Any]:
    """Tries one setting after the other, and keeps those with which the old program starts."""
    if error := start_error(old, role, {}, folder):
        raise NotStarted(f"the old program doesn't start with its defaults: {error}")
    printed = subprocess.check_output([old, role, "--print-config"], text=True, timeout=HANG_SECONDS)
    settings: dict[str, Any] = {}
    for path, default in draw.sample(list(defaults_in(tomllib.loads(printed))), SETTINGS_TRIED):
        changed = with_setting(settings, path, other_value(default, draw))
        if not start_error(old, role, changed, folder):
            settings = changed
    return settings


def compare(programs: Programs, case: Case) -> list[Difference]:
    """The input has no details, so each variant repeats it."""
    draw = random.Random(case.seed)
    role = draw.choice(ROLES)
    settings = draw_settings(programs.old, role, draw, case.folder)
    (case.folder / "input.txt").write_text(f"cairn {role}\n{toml(settings)}")
    error = start_error(programs.new, role, settings, case.folder)
    return [Difference("no start", f"the {role} with {settings}", error, frozenset([role]))] if error else []
