"""Computes the replayed figures of a Markdown page from the commands that the page shows.

A comment marks a table of such figures. It has one template for each of the table's last columns, or a single one for all columns
whose heading has options:

    ```sh
    cairn replay --trace synthetic:chat --seeds 1
    ```

    <!-- replayed: {hit:.1%} | {ttft_ms[p50]:,.0f} / {ttft_ms[p90]:,.0f} -->

    | options | cached tokens | TTFT in ms |
    |---|---|---|
    | `--policies kv` | | |

A cell's command is the last `cairn replay` of its section, plus the options in its row and in its column's heading. Templates are
Python's format strings. They can name the fields of the run in `--json`, and `engines_needed`."""

import re
import shlex
from collections.abc import Callable, Iterator
from typing import Any

Replay = Callable[[tuple[str, ...]], dict[str, Any]]

PARTS = re.compile(
    r"(?P<code>^```(?s:.*?)^```$)|(?P<heading>^#+ )|(?:^<!-- replayed: (?P<templates>.*) -->\n+)?(?P<table>(?:^\|.*\n)+)"
    r"|(?P<stray>^<!-- *replayed)",
    re.MULTILINE,
)
FIGURE = re.compile(r"\**\d[\d.,/%*() ]*(m?s)?")


def refreshed(page: str, replay: Replay) -> str:
    """The page with the figures that `replay` gives. Raises ValueError for figures that nothing would check."""
    command: list[str] = []

    def refresh(part: re.Match[str]) -> str:
        nonlocal command
        line = page.count("\n", 0, part.start()) + 1
        if part["heading"] or part["code"]:
            commands = re.findall(r"^cairn replay (.*)", part[0].replace("\\\n", " "), re.MULTILINE)
            command = shlex.split(commands[-1], comments=True) if commands else []
        elif part["stray"] or (part["templates"] and not command):
            raise ValueError(f"line {line}: the comment must stand between a `cairn replay` command and a table")
        elif part["templates"]:
            rows = filled(part["table"], cells(part["templates"]), command, replay)
            return part[0].removesuffix(part["table"]) + "\n".join(rows) + "\n"
        elif command and all(any(map(FIGURE.fullmatch, cells(row)[1:])) for row in part["table"].splitlines()[2:]):
            raise ValueError(f"line {line}: these figures follow a replay; mark the table as tests/manual/figures.py describes")
        return part[0]

    return PARTS.sub(refresh, page)


def filled(table: str, templates: list[str], command: list[str], replay: Replay) -> Iterator[str]:
    head, rule, *rows = table.splitlines()
    yield from (head, rule)
    headings = cells(head)
    if len(templates) == 1:
        templates = templates * max(1, sum(bool(options(heading)) for heading in headings))
    labels = len(headings) - len(templates)
    for row in rows:
        texts = cells(row)[:labels]
        arguments = command + options(" ".join(texts))
        for heading, template in zip(headings[labels:], templates, strict=True):
            texts.append(figure(template, replay((*arguments, *options(heading)))))
        yield f"| {' | '.join(texts)} |"


def figure(template: str, report: dict[str, Any]) -> str:
    if len(report["runs"]) != 1:
        raise ValueError("a cell must be one run: name one policy, and `--seeds 1`")
    [run] = report["runs"]
    needed = next(iter(report.get("engines_needed", {}).values()), None)
    return template.format_map(run | {"engines_needed": needed}).replace("%", " %")


def cells(row: str) -> list[str]:
    return [cell.strip() for cell in row.strip("|").split("|")]


def options(text: str) -> list[str]:
    return [word for code in re.findall(r"`([^`]*)`", text) if code.startswith("--") for word in shlex.split(code)]
