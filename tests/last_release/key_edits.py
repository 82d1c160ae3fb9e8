"""A router's tenants and files of secrets, and an operator's random edits of them."""

import copy
import random
from dataclasses import dataclass

from key_lines import Line, Lines

OPERATORS = "operators"
TENANTS_MAX = 4
EDITS = 8


@dataclass
class Setup:
    """The files after an edit."""

    edit: str
    # The lines of each tenant's key file, and of the operators' token file if there is one. A deleted file has `None`.
    files: dict[str, list[Line] | None]
    # The tenants that have a section.
    tenants: list[str]
    has_tenants_file: bool
    # Whether the file with the sections has a syntax error.
    is_broken: bool = False
    is_start: bool = True
    has_engine_key: bool = False

    def lines(self, file: str) -> list[Line]:
        return self.files[file] or []

    def is_in_use(self, file: str) -> bool:
        return file == OPERATORS or file in self.tenants

    def __str__(self) -> str:
        files = [f"  {file}: {[line.text for line in self.lines(file)]}" for file in self.files if self.is_in_use(file)]
        return "\n".join([self.edit, *files])


def draw_setups(shape: random.Random, details: random.Random, has_engine_key: bool) -> list[Setup]:
    """The files at the start, and after each edit. An edit changes one file that the router reads, so no state lies in between."""
    lines = Lines(shape, details)
    setup = Setup("start", {}, [], has_tenants_file=shape.random() < 0.3, has_engine_key=has_engine_key)
    for _ in range(shape.choice([0, 1, 1, 1, 2, 2, 3])):
        add_tenant(setup, shape, lines)
    if shape.random() < 0.5:
        # A weak token prevents the start, and so ends the comparison.
        setup.files[OPERATORS] = [lines.plain_key()] if shape.random() < 0.6 else draw_file(shape, lines)
    setups = [setup]
    while len(setups) <= EDITS:
        setup = copy.deepcopy(setups[-1])
        setup.is_start = False
        if edit := apply_edit(setup, shape, lines):
            setup.edit = edit
            setups.append(setup)
    return setups


def draw_file(shape: random.Random, lines: Lines) -> list[Line]:
    drawn = [lines.key(), *(lines.any() for _ in range(shape.choice([0, 0, 1, 1, 2])))]
    shape.shuffle(drawn)
    return drawn


def add_tenant(setup: Setup, shape: random.Random, lines: Lines) -> str:
    name = f"tenant-{len(setup.files)}"
    setup.files[name] = draw_file(shape, lines)
    setup.tenants.append(name)
    return f"add {name}"


def apply_edit(setup: Setup, shape: random.Random, lines: Lines) -> str | None:
    """Returns what it has done, or `None` if the drawn edit doesn't apply."""
    [edit] = shape.choices(["key file", "add tenant", "delete tenant", "syntax error", "restart"], [14, 2, 2, 1, 1])
    files = [file for file in setup.files if setup.is_in_use(file)]
    if setup.is_broken and edit in ("add tenant", "syntax error", "restart"):
        setup.is_broken = False
        return "correct the syntax error"
    if edit == "key file" and files:
        return edit_file(setup, shape.choice(files), shape, lines)
    if edit == "add tenant" and len(setup.tenants) < TENANTS_MAX:
        return add_tenant(setup, shape, lines)
    if edit == "delete tenant" and setup.tenants:
        return f"delete {setup.tenants.pop(shape.randrange(len(setup.tenants)))}"
    if edit == "syntax error":
        setup.is_broken = True
        return "make a syntax error"
    if edit == "restart":
        setup.is_start = True
        return "restart"
    return None


def edit_file(setup: Setup, file: str, shape: random.Random, lines: Lines) -> str | None:
    [edit] = shape.choices(["add", "rotate", "delete", "comment", "reverse", "empty", "delete file"], [5, 3, 4, 3, 1, 1, 1])
    content = setup.files[file] = setup.lines(file)
    if edit == "add":
        content.insert(shape.randint(0, len(content)), lines.any())
        return f"add a line to {file}"
    if edit == "rotate":
        content.append(lines.plain_key())
        return f"append a new key to {file}"
    if not content:
        return None
    at = shape.randrange(len(content))
    if edit == "delete":
        del content[at]
        return f"delete a line of {file}"
    if edit == "comment":
        # The value has no client of its own, so the client of the former line counts as removed.
        content[at] = Line(shape.choice(["#", "# "]) + content[at].text, "", False, ("comment",))
        return f"comment out a line of {file}"
    if edit == "reverse":
        content.reverse()
        return f"reverse the lines of {file}"
    setup.files[file] = [] if edit == "empty" else None
    return f"empty the file of {file}" if edit == "empty" else f"delete the file of {file}"
