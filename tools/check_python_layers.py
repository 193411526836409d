#!/usr/bin/env python3
"""The rules of pycoll/ beyond its layers, which import-linter checks by the contracts in .importlinter.

No imports form a cycle, even under `if TYPE_CHECKING:` or within functions. Only control/ opens network sockets, only
listed modules load a pickle, only comm/ uses a communicator's private attributes, and only torch_internals/ reads frame
locals or closures or searches the heap. In the elastic parts, a private attribute is used only in its class's module.
Prints one line for each broken rule and exits with 1 if there is any.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

# Below, a path that ends with a slash stands for all files in the folder.
SOCKET_NAMES = re.compile(
    r"socket\.(socket|create_connection|create_server|fromfd)|(socketserver|http\.server)\.\w*Server"
    r"|http\.client\.\w+Connection|urllib\.request\.urlopen|asyncio\.(open_connection|start_server)"
    r"|multiprocessing\.connection\.(Listener|Client)|.*\.(TCPStore|start_http_server)"
)
OPENS_SOCKETS = (
    "runtime/control/",
    "cli/top/web.py",  # The two HTTP servers.
    "runtime/monitor/exporters.py",
    "runtime/bootstrap/store_rendezvous.py",  # torch's store.
    "torch/rendezvous.py",
    "cli/doctor/hosts_rank.py",  # A probe of addresses.
    "cli/doctor/check_machine.py",  # A probe of the kernel, which connects to nothing.
)

PICKLE_NAMES = re.compile(
    r"(_?pickle|cloudpickle|dill)\.(_?loads?|_?Unpickler)|torch\.load|shelve\.open|(.*\.)?(unpickle|DeviceUnpickler)"
)
LOADS_PICKLES = (
    "runtime/messages/pickling.py",
    "runtime/messages/unpickling.py",
    "elastic/state_tree.py",
    "elastic/handover/state_fetch.py",
    "cli/run/function.py",
    "transformers/checkpoint.py",  # With weights_only.
)

INSPECTION_NAMES = {"f_locals", "getargvalues", "cell_contents", "getclosurevars"}
INSPECTION_NAMES |= {"get_referrers", "get_referents", "get_objects"}

# These packages lie below comm/. Each may use the private names that the Protocol in its communicator.py declares.
HAS_PROTOCOL = ("runtime/messages", "runtime/membership")

# These use no private attribute of another module's class, apart from a Protocol's and those of Python and torch.
ENCAPSULATED = ("elastic/", "data/", "runtime/membership/", "optim/follower.py", "optim/group.py")
FOREIGN_NAMES = {"_getframe", "_replace", "_local_tensor", "_metadata", "_version"}


class Import(NamedTuple):
    module: str  # from the package on, with dots: "comm.world"; "" is the package itself
    names: list[str]


def imports(tree: ast.AST, package: list[str]) -> Iterator[Import]:
    """Imports of pycoll's modules. package: that of the source, as names below pycoll/."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for name in (alias.name for alias in node.names if alias.name.split(".")[0] == "pycoll"):
                yield Import(name.partition(".")[2], [])
        elif isinstance(node, ast.ImportFrom):
            names = [alias.name for alias in node.names]
            if node.level:
                base = package[: len(package) - node.level + 1]
                yield Import(".".join([*base, *filter(None, [node.module])]), names)
            elif str(node.module).split(".")[0] == "pycoll":
                yield Import(str(node.module).partition(".")[2], names)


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


def cycle(graph: dict[str, set[str]]) -> list[str]:
    """Modules that import each other, the first one again at the end; none if there is no cycle."""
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


def uses(tree: ast.AST) -> Iterator[tuple[int, str, str]]:
    """Every call and base class: its line, its dotted name with imports resolved, and its text."""
    origin = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            origin |= {alias.asname: alias.name for alias in node.names if alias.asname}
        elif isinstance(node, ast.ImportFrom) and not node.level:
            origin |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
    for node in ast.walk(tree):
        used = [node.func] if isinstance(node, ast.Call) else node.bases if isinstance(node, ast.ClassDef) else []
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("map", "partial", "functools.partial"):
            used = node.args[:1]
        for each in used:
            first, dot, rest = ast.unparse(each).partition(".")
            text = ast.unparse(node if isinstance(node, ast.Call) else each)
            yield each.lineno, origin.get(first, first) + dot + rest, text


def sockets_and_pickles(path: str, tree: ast.AST) -> Iterator[str]:
    for line, name, text in uses(tree):
        opens = SOCKET_NAMES.fullmatch(name) and "AF_UNIX" not in text
        if opens and not path.startswith(OPENS_SOCKETS):
            yield f"{path}:{line}: uses {name}: only control/ opens network sockets"
        loads = PICKLE_NAMES.fullmatch(name) or (name == "numpy.load" and "allow_pickle=True" in text)
        if loads and not path.startswith(LOADS_PICKLES):
            yield f"{path}:{line}: uses {name}: only {', '.join(LOADS_PICKLES)} load pickles"


def inspections(path: str, tree: ast.AST) -> Iterator[str]:
    """Finds the names as attributes, in imports, and as strings, which getattr() takes."""
    if path.startswith("runtime/torch_internals/"):
        return
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr=name) | ast.alias(name=name) | ast.Constant(value=str(name)):
                if name in INSPECTION_NAMES:
                    yield f"{path}:{node.lineno}: uses {name}: only torch_internals/ inspects variables or the heap"


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.startswith("__")


def private_names(classes: Iterable[ast.ClassDef]) -> set[str]:
    """The private methods and attributes that these classes define."""
    names = set()
    for each in classes:
        for node in each.body:
            if isinstance(node, ast.FunctionDef):
                names.add(node.name)
            elif isinstance(node, (ast.Assign, ast.AnnAssign)):
                names.update(map(ast.unparse, node.targets if isinstance(node, ast.Assign) else [node.target]))
        stored = (n for n in ast.walk(each) if isinstance(n, ast.Attribute) and isinstance(n.ctx, ast.Store))
        names |= {node.attr for node in stored if ast.unparse(node.value) == "self"}
    return set(filter(is_private, names))


def classes_in(trees: dict[str, ast.Module], *paths: str) -> list[ast.ClassDef]:
    files = (tree for path, tree in trees.items() if path.startswith(paths))
    return [node for tree in files for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


def private_uses(tree: ast.AST) -> Iterator[tuple[int, str, str]]:
    """The line, the owner and the name of every private attribute of another object, also in getattr() and its like."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            owner, name = node.value, node.attr
        elif isinstance(node, ast.Call) and re.fullmatch("(get|has|set)attr", ast.unparse(node.func)):
            owner, name = node.args[0], str(getattr(node.args[1], "value", ""))
        else:
            continue
        if is_private(name) and ast.unparse(owner) not in ("self", "cls", "super()"):
            yield node.lineno, ast.unparse(owner), name


def private_attributes(trees: dict[str, ast.Module]) -> Iterator[str]:
    """Types are not inferred. An attribute is a communicator's if its owner is named like one, or if a communicator
    has that name and no class outside comm/ has."""
    classes = classes_in(trees, "comm/", "_core.pyi")
    communicators = [each for each in classes if each.name.endswith("Communicator")]
    bases = {ast.unparse(base) for each in communicators for base in each.bases}
    theirs = private_names([*communicators, *(each for each in classes if each.name in bases)])
    others = (path for path in trees if not path.startswith(("comm/", "_core.pyi")) and "/communicator.py" not in path)
    only_theirs = theirs - private_names(classes_in(trees, *others))
    for path, tree in trees.items():
        package = path.rpartition("/")[0]
        if package == "comm":
            continue
        declared = private_names(classes_in(trees, f"{package}/communicator.py")) if package in HAS_PROTOCOL else set()
        allowed = declared | FOREIGN_NAMES | private_names(classes_in(trees, path))
        for line, owner, name in private_uses(tree):
            named_so = re.search(r"(\b|_)(comm|communicator)$", owner, re.IGNORECASE)
            if name not in declared and (named_so or name in only_theirs):
                yield f"{path}:{line}: uses {owner}.{name}: only comm/ uses a communicator's private attributes"
            elif path.startswith(ENCAPSULATED) and name not in allowed:
                yield f"{path}:{line}: uses {owner}.{name}: that is private to another module"


def complaints(root: Path) -> list[str]:
    """All broken rules below the package's folder, one line each."""
    lines, found = [], {}
    trees = {stub.name: ast.parse(stub.read_text()) for stub in root.glob("_core.pyi")}
    for source in sorted(root.rglob("*.py")):
        parts = source.relative_to(root).with_suffix("").parts
        if parts[0] == "_build_info":
            continue  # written by the build
        name = ".".join(parts).removesuffix("__init__").rstrip(".")
        path = source.relative_to(root).as_posix()
        trees[path] = ast.parse(source.read_text())
        lines += sockets_and_pickles(path, trees[path])
        lines += inspections(path, trees[path])
        found[name] = list(imports(trees[path], list(parts[:-1])))
    lines += private_attributes(trees)
    graph = {name: set().union(*(needs(name, each, set(found)) for each in those)) for name, those in found.items()}
    if names := cycle(graph):
        lines.append(f"imported in a cycle: {' -> '.join(name or '__init__' for name in names)}")
    return lines


def main() -> int:
    root = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).resolve().parent.parent / "pycoll"
    found = complaints(root)
    print("\n".join(found) or "Python rules: ok")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main())
