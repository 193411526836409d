"""The test code of a checkout as top-level definitions, and what each of them depends on."""

from __future__ import annotations

import ast
import functools
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

#: These start ranks and wait for them. They change with every release, and say nothing of what a test claims.
HARNESS = ("launch", "forked", "cases", "waiting", "ports", "punctual", "effort", "namespaces", "cuda_stand_in")
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Statement:
    """One at the top of a module."""

    def __init__(self, module: Module, node: ast.stmt) -> None:
        self.module, self.node = module, node

    @property
    def last_line(self) -> str:
        return self.module.lines[self.node.end_lineno - 1].partition("  #")[0]

    @functools.cached_property
    def nodes(self) -> list[ast.AST]:
        return list(ast.walk(self.node))

    @functools.cached_property
    def names(self) -> set[str]:
        """What it refers to. An argument may be a fixture."""
        names = {node.id for node in self.nodes if isinstance(node, ast.Name)}
        return names | {node.arg for node in self.nodes if isinstance(node, ast.arg)}

    @functools.cached_property
    def strings(self) -> list[str]:
        return [node.value for node in self.nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]

    @functools.cached_property
    def imports(self) -> list[str]:
        return [path for node in self.nodes for _, path in imported(node)]

    @functools.cached_property
    def text(self) -> str:
        """Without comments, docstrings, the homes of imported names, and marks that only choose a make target."""
        ignored = r"\s*(('''|\"\"\").*\2$|@pytest\.mark\.(slow|extended|campaign|quick|cold|mpi|timeout)\b)"
        text = re.sub(r'(?ms)^ +""".*?"""$', "", ast.unparse(self.node))
        lines = [line for line in text.splitlines() if line and not re.match(ignored, line)]
        return re.sub(r"from [\w.]+ import", "import", "\n".join(lines))


def imported(node: ast.AST) -> Iterator[tuple[str, str]]:
    """The names that an import binds, each with the dotted path that it imports."""
    if isinstance(node, ast.Import):
        yield from ((each.asname or each.name.partition(".")[0], each.name) for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        home = "." * node.level + (f"{node.module}." if node.module else "")
        yield from ((each.asname or each.name, home + each.name) for each in node.names)


class Module:
    def __init__(self, path: Path) -> None:
        text = path.read_text()
        self.path, self.lines, self.tree = path, text.split("\n"), ast.parse(text)
        self.statements: list[Statement] = []
        self.imports: dict[str, str] = {}
        self.definitions: dict[str, list[Statement]] = defaultdict(list)
        for node in self.tree.body[ast.get_docstring(self.tree) is not None :]:
            if isinstance(node, (ast.Import, ast.ImportFrom)):
                is_plain = isinstance(node, ast.Import) and not node.names[0].asname
                self.imports |= {name: name if is_plain else path for name, path in imported(node)}
                continue
            self.statements.append(statement := Statement(self, node))
            for name in _bound_by(statement):
                self.definitions[name].append(statement)

    def tests(self) -> Iterator[Statement]:
        return (each for each in self.statements if getattr(each.node, "name", "").startswith(("test_", "Test")))

    def cases(self) -> Iterator[Statement]:
        """Of a worker: the functions that its ranks run one after the other."""
        for each in self.statements:
            if any(getattr(node, "id", "") == "case" for node in getattr(each.node, "decorator_list", ())):
                yield each

    def needed_by(self, *statements: Statement) -> list[Statement]:
        """These, and the definitions of this module that they reach."""
        found = dict.fromkeys(statements)
        for statement in (queue := list(statements)):
            reached = [each for name in statement.names for each in self.definitions.get(name, ())]
            queue += [each for each in dict.fromkeys(reached) if each not in found]
            found |= dict.fromkeys(reached)
        return list(found)


def _bound_by(statement: Statement) -> set[str]:
    if isinstance(statement.node, (*FUNCTIONS, ast.ClassDef)):
        return {statement.node.name}
    if isinstance(statement.node, (ast.Assign, ast.AnnAssign, ast.AugAssign)):
        targets = getattr(statement.node, "targets", None) or [statement.node.target]
        return {node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name)}
    return {node.id for node in statement.nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


class Checkout:
    """A release's files, or today's."""

    def __init__(self, root: Path) -> None:
        self.root, self.module = root, functools.cache(Module)
        self.test_files = sorted((root / "tests").rglob("test_*.py"))
        self.workers = sorted(root.glob("tests/workers/*.py"))
        self._scripts = defaultdict(list)
        for path in (*self.workers, *root.glob("examples/*.py")):
            self._scripts[path.stem].append(path)
        self._uses = functools.cache(self._uses)

    def needed_by(self, test: Statement) -> set[Statement]:
        """All test code, workers and examples that a test reaches by names, imports, or the names of scripts."""
        found, queue = {test}, [test]
        for statement in queue:
            queue += (new := self._uses(statement) - found)
            found |= new
        return found

    def _uses(self, statement: Statement) -> set[Statement]:
        module = statement.module
        found = {each for name in statement.names for each in module.definitions.get(name, ())}
        for path in (*statement.imports, *(module.imports[name] for name in statement.names & module.imports.keys())):
            found.update(self._imported(module, path))
        scripts = {word for text in statement.strings for word in re.findall(r"^\w+(?=$|\.\w+$)|\w+(?=\.py\b)", text)}
        paths = [path for script in scripts for path in self._scripts.get(script, ())]
        return found | {each for path in paths for each in self.module(path).statements}

    def _imported(self, importer: Module, path: str) -> list[Statement]:
        parts = path.lstrip(".").split(".")
        if parts[0] == "pycoll" or set(parts) & set(HARNESS):
            return []
        for folder in (importer.path.parent, self.root / "tests", self.root / "examples"):
            if (file := folder.joinpath(*parts).with_suffix(".py")).exists():
                return self.module(file).statements
            if parts[:-1] and (file := folder.joinpath(*parts[:-1]).with_suffix(".py")).exists():
                return self.module(file).definitions.get(parts[-1], [])
        return []
