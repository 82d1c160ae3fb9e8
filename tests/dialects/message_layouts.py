"""The messages between a Rust front end and its scheduler are arrays. The release's Python classes name their positions."""

import ast
import importlib.util
from pathlib import Path


def package_folder(package: str) -> Path:
    """The package isn't imported, which would take many seconds."""
    spec = importlib.util.find_spec(package)
    assert spec and spec.submodule_search_locations, f"{package} isn't installed"
    return Path(spec.submodule_search_locations[0])


def field_names(file: Path, *classes: str) -> list[str]:
    """The fields of these classes, one after the other."""

    def names(body: list[ast.stmt]) -> list[str]:
        found = []
        for node in body:
            if isinstance(node, ast.If):
                found += names(node.orelse)
            elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
                found.append(node.target.id)
        return found

    bodies = {node.name: node.body for node in ast.parse(file.read_text()).body if isinstance(node, ast.ClassDef)}
    return [name for each in classes for name in names(bodies[each])]
