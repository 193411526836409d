#!/usr/bin/env python3
"""Who may import whom in pycoll/: the table of docs/architecture.md, checked; and that nothing is imported in a circle.

What stands under `if TYPE_CHECKING:` is free. What a function imports counts for the table, but makes no circle.
Prints one line for each import that breaks a rule and exits with 1 if there is any.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

# A room is a package or a module of pycoll/. What is compiled (_core, for example) is free to all.
GROUND = {"errors", "arguments", "deprecated", "device_arrays", "files", "formats", "logger", "quantities"}
GROUND |= {"key", "threads", "torch_versions"}
TALK = GROUND | {"messages", "codec", "trace", "comm", "membership"}
START = {"bootstrap", "environment"}
SYSTEM = TALK | {"data", "optim"}  # not on each other
LAYERS: dict[str, set[str]] = {
    "errors": set(),
    "key": set(),
    "logger": set(),
    "quantities": set(),
    "arguments": {"errors"},
    "deprecated": {"errors"},
    "device_arrays": {"errors"},
    "files": {"errors"},
    "formats": {"errors"},
    "torch_versions": {"errors"},
    "threads": {"errors"},
    "environment": GROUND,
    "control": GROUND,
    "messages": GROUND,
    "codec": GROUND | {"messages"},
    "trace": GROUND | {"messages", "control", "environment"},
    "bootstrap": GROUND | {"environment", "control", "trace"},
    "membership": GROUND | START | {"control", "messages"},
    "comm": TALK | START,
    "loopback": TALK | START,
    "data": TALK,
    "optim": TALK | {"data"},
    "torch": TALK | START | {"optim"},
    "torchft": {"torch", "torch_versions"},
    "parameter_server": SYSTEM,
    "federated": SYSTEM,
    "gossip": SYSTEM,
    "mapreduce": SYSTEM,
    "pool": SYSTEM,
    "elastic": SYSTEM | {"control"},
}
LAYERS["cli"] = set(LAYERS)
LAYERS["__init__"] = set(LAYERS)


class Import(NamedTuple):
    line: int
    module: str  # from the package on, with dots: "comm.world"; "" is the package itself
    names: list[str]
    relative: bool
    at_start: bool  # runs when the module is imported


def imports(source: Path, package: list[str]) -> Iterator[Import]:
    """Imports of pycoll's modules. package: that of the source, as names below pycoll/."""

    def look(node: ast.AST, at_start: bool) -> Iterator[Import]:
        if isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING"):
            return
        if isinstance(node, ast.Import):
            for name in (alias.name for alias in node.names if alias.name.split(".")[0] == "pycoll"):
                yield Import(node.lineno, name.partition(".")[2], [], False, at_start)
        elif isinstance(node, ast.ImportFrom):
            names = [alias.name for alias in node.names]
            if node.level:
                base = package[: len(package) - node.level + 1]
                yield Import(node.lineno, ".".join([*base, *filter(None, [node.module])]), names, True, at_start)
            elif str(node.module).split(".")[0] == "pycoll":
                yield Import(node.lineno, str(node.module).partition(".")[2], names, False, at_start)
        inside = isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda))
        for child in ast.iter_child_nodes(node):
            yield from look(child, at_start and not inside)

    return look(ast.parse(source.read_text()), True)


def complaint(room: str, found: Import) -> str | None:
    """Why a module of `room` may not import this, or None."""
    if not found.relative:
        return "write it as a relative import"
    others = {found.module.split(".")[0]} if found.module else set(found.names)
    for other in sorted(others - {room}):
        if other.startswith("_") or other in LAYERS[room]:
            continue
        if other not in LAYERS:
            return "take it from the module that has it"
        return f"{room} may import {', '.join(sorted(LAYERS[room])) or 'nothing of ours'}"
    return None


def needs(name: str, found: Import, modules: set[str]) -> set[str]:
    """What must be imported as a whole before module `name` goes on: the modules, and the packages that they are in."""
    needed = set()
    for each in found.names:
        inner = f"{found.module}.{each}".strip(".")
        if not each.startswith("_") or found.module:  # else compiled
            needed.add(inner if inner in modules else found.module)
    for module in list(needed):
        parts = module.split(".")
        packages = (".".join(parts[:end]) for end in range(1, len(parts)))
        needed |= {package for package in packages if not f"{name}.".startswith(f"{package}.")}
    return needed & modules - {name}


def circle(graph: dict[str, set[str]]) -> list[str]:
    """Modules that import each other, the first one again at the end; none if there is no circle."""
    done: set[str] = set()

    def walk(path: list[str]) -> list[str]:
        for other in sorted(graph[path[-1]] - done):
            if other in path:
                return [*path[path.index(other) :], other]
            if found := walk([*path, other]):
                return found
        done.add(path[-1])
        return []

    return next((found for name in sorted(graph) if name not in done and (found := walk([name]))), [])


def complaints(root: Path) -> list[str]:
    """All broken rules below the package's folder, one line each."""
    lines, found = [], {}
    for source in sorted(root.rglob("*.py")):
        parts = source.relative_to(root).with_suffix("").parts
        if parts[0] == "_build_info":
            continue  # written by the build
        if parts[0] not in LAYERS:
            lines.append(f"{'/'.join(parts)}.py: no such room; the rooms are {', '.join(LAYERS)}")
            continue
        name = ".".join(parts).removesuffix("__init__").rstrip(".")
        found[name] = list(imports(source, list(parts[:-1])))
        for each in found[name]:
            if why := complaint(parts[0], each):
                lines.append(f"{'/'.join(parts)}.py:{each.line}: imports {each.module or ', '.join(each.names)}: {why}")
    graph = {
        name: set().union(*(needs(name, each, set(found)) for each in those if each.at_start))
        for name, those in found.items()
    }
    if names := circle(graph):
        lines.append(f"imported in a circle: {' -> '.join(name or '__init__' for name in names)}")
    return lines


def main() -> int:
    root = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).resolve().parent.parent / "pycoll"
    found = complaints(root)
    print("\n".join(found) or "Python layers: ok")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main())
