"""The engines' commands and flags that the manual and the files in deploy/ show."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import yaml
from testkit import ROOT

PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
# Flags that the manual shows without a command. SGLang's events and traces have a command.
FRAGMENTS = {"vllm": "--kv-transfer-config|--kv-offloading-[a-z]+|--kv-events-config", "sglang": "--disaggregation-mode"}
PROGRAMS = {"vllm": r"vllm serve \S+", "sglang": r"(?:python3? -m sglang\.launch_server|sglang serve) --model-path \S+"}
# The rest of a shell command: a line ends it, except after a backslash or inside quotes.
REST = r"(?:\\\n|'[^']*'|[^\n'#&`])*"


@dataclass(frozen=True)
class Command:
    """The flags for an engine of a `kind`, without its model."""

    kind: str
    place: str
    flags: tuple[str, ...]
    # The assignments in front of the program, each as NAME=VALUE.
    variables: tuple[str, ...] = ()

    def value(self, flag: str) -> str:
        return self.flags[self.flags.index(flag) + 1]


def words(text: str) -> tuple[str, ...]:
    return tuple(shlex.split(text.replace("\\\n", " ")))


def of_page(page: Path) -> Iterator[Command]:
    text = page.read_text()
    for kind, program in PROGRAMS.items():
        for variables, flags in re.findall(rf"((?:\b[A-Z]\w*=\S+ )*){program} (--{REST})", text):
            yield Command(kind, page.name, words(flags), words(variables))
        for flags in re.findall(rf"`((?:{FRAGMENTS[kind]}) [^`]+)`", text):
            yield Command(kind, page.name, words(flags))


def of_notes(notes: Path) -> Iterator[Command]:
    """Helm's notes have a flag on a line of its own."""
    for flags in re.findall(rf"^ +((?:{FRAGMENTS['vllm']}) .+)", notes.read_text(), re.MULTILINE):
        yield Command("vllm", notes.name, words(flags))


def of_containers(value: object, place: str) -> Iterator[Command]:
    """The commands in a Kubernetes manifest or a Compose file."""
    if isinstance(value, dict):
        line = [word for key in ("entrypoint", "command", "args") for word in value.get(key) or []]
        if line[:2] == ["vllm", "serve"]:
            yield Command("vllm", place, tuple(line[3:]))
        value = list(value.values())
    if isinstance(value, list):
        for each in value:
            yield from of_containers(each, place)


def documented() -> list[Command]:
    commands = [command for page in PAGES for command in of_page(page)]
    commands += of_notes(ROOT / "deploy/helm/cairn/templates/NOTES.txt")
    for file in sorted(ROOT.glob("deploy/**/*.yaml")):
        if re.search(r"vllm\W+serve", file.read_text()):
            found = list(of_containers(list(yaml.safe_load_all(file.read_text())), file.name))
            assert found, f"the engine's command in {file} has an unknown form"
            commands += found
    return commands
