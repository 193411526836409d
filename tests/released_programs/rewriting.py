"""Frees a release's tests from what was never promised: the homes of private names, the wording of messages, speed."""

from __future__ import annotations

import ast
import difflib
import functools
import importlib
import re
from collections import defaultdict
from itertools import pairwise
from pathlib import Path

from . import ROOT
from .inside import gone
from .selection import Names

_CLOCK = re.compile(r"monotonic|perf_counter|time\.time|\b(seconds|elapsed|took)\b")
_MESSAGE = re.compile(
    r" in str\(|\bstr\((\w+\.value|error|caught)\)|\.(stderr|err)\b|\b(caplog|message|sentence|raised)\b"
)
#: Private names that have changed, while another module has the former name too.
_RENAMED = {"pycoll.training.gradients.auto.link_probe.Link": "LinkEstimate"}
_SEARCHES = ("search", "match", "fullmatch", "startswith", "endswith")


@functools.cache
def _string_literals(product: Path) -> set[str]:
    files = [*product.glob("pycoll/**/*.py"), *product.glob("csrc/**/*.cc"), *product.glob("csrc/**/*.h")]
    code = (re.sub(r'(?s)""".*?"""|(?m:(^|\s)(#|//) .*?$)', "", file.read_text()) for file in files)
    return {literal for text in code for literal in re.findall(r'"((?:[^"\\\n]|\\.)*)"', text)}


def reworded_pairs(product: Path) -> set[str]:
    """The pairs of neighbouring words in those strings of a release that today's source no longer has."""
    gone = _string_literals(product) - _string_literals(ROOT)
    texts = (re.sub(r"\{[^}]*\}", " ", text) for text in gone)
    return {" ".join(pair) for text in texts for pair in pairwise(re.findall(r"[A-Za-z_]{2,}", text))}


@functools.cache
def _homes() -> dict[str, list[str]]:
    """Today's modules, by their own last names and by the names that they define."""
    found = defaultdict(list)
    for path in sorted(ROOT.glob("pycoll/**/*.py")):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        found[module.rpartition(".")[2]].append(module.rpartition(".")[0])
        for name in set(re.findall(r"(?m)^(?:def |class )?(\w+)(?:\(|:| =)", path.read_text())):
            found[name].append(module)
    return found


def _exists(module: str, name: str = "") -> bool:
    try:
        found = importlib.import_module(module)
    except ImportError:
        return False
    return not name or hasattr(found, name) or _exists(f"{module}.{name}")


def _home_of(module: str, name: str) -> str:
    """Where a private name is today. inside/gone.py stands in for one that cannot be found."""
    if _exists(module, name):
        return module
    if name in gone.TOOLS:
        return "gone"
    return next(iter(difflib.get_close_matches(module, _homes().get(name, []), cutoff=0)), "gone")


def _inside(function: str, argument: ast.expr) -> ast.expr:
    """Calls inside/wording.py. An import at the top of a script would keep the fork server from taking it."""
    return ast.Call(ast.parse(f"__import__('wording').{function}", mode="eval").body, [argument], [])


def _lenient(claim: ast.expr) -> ast.expr:
    """An asserted expression, which also holds if it only misses a wording, or is only late."""
    wanted = None
    if isinstance(claim, ast.BoolOp):
        claim.values = [_lenient(value) for value in claim.values]
    elif isinstance(claim, ast.Compare):
        before_last = [claim.left, *claim.comparators][-2]
        if isinstance(claim.ops[-1], (ast.Lt, ast.LtE)) and _CLOCK.search(ast.unparse(before_last)):
            if not _CLOCK.search(ast.unparse(claim.comparators[-1])):
                claim.comparators[-1] = ast.parse("float('inf')", mode="eval").body
        elif len(claim.ops) == 1:
            wanted = {ast.In: claim.left, ast.Eq: claim.comparators[0]}.get(type(claim.ops[0]))
    elif isinstance(claim, ast.Call) and claim.args:
        if getattr(claim.func, "id", "") in ("all", "any") and isinstance(claim.args[0], ast.GeneratorExp):
            claim.args[0].elt = _lenient(claim.args[0].elt)
        elif getattr(claim.func, "attr", "") in _SEARCHES:
            wanted = claim.args[0]
    # It is evaluated a second time, so it must have no effect.
    is_text = isinstance(wanted, (ast.Name, ast.JoinedStr)) or isinstance(getattr(wanted, "value", None), str)
    if not is_text:
        return claim
    excuse = "is_prose" if _MESSAGE.search(ast.unparse(claim).replace(ast.unparse(wanted), "", 1)) else "is_reworded"
    return ast.BoolOp(ast.Or(), [claim, _inside(excuse, wanted)])


class Rewriter(ast.NodeTransformer):
    def __init__(self, names: Names) -> None:
        self._names = names

    def visit_ImportFrom(self, node: ast.ImportFrom) -> list[ast.stmt] | ast.stmt:
        if node.level or not node.module.startswith("pycoll"):
            return node
        return [self._import(node.module, each) for each in node.names]

    def _import(self, module: str, alias: ast.alias) -> ast.stmt:
        if alias.name == "bootstrap":  # Tests patch this former module to fake hosts. Today it is a package.
            return ast.ImportFrom("pycoll.runtime.bootstrap", [ast.alias("group", alias.asname or alias.name)], 0)
        if name := _RENAMED.get(f"{module}.{alias.name}"):
            return ast.ImportFrom(module, [ast.alias(name, alias.asname or alias.name)], 0)
        is_public = self._names.is_public(f"{module}.{alias.name}")
        return ast.ImportFrom(module if is_public else _home_of(module, alias.name), [alias], 0)

    def visit_Import(self, node: ast.Import) -> ast.stmt:
        for each in node.names:
            if self._names.is_private(each.name) and not _exists(each.name):
                each.name = "gone" if each.asname else "pycoll"
        return node

    def visit_Assert(self, node: ast.Assert) -> ast.stmt:
        node.test = _lenient(node.test)
        return node

    def visit_keyword(self, node: ast.keyword) -> ast.keyword:
        if node.arg == "match":  # Of pytest.raises and pytest.warns, which still check the class.
            node.value = ast.Constant(None)
        return node

    def visit_Call(self, node: ast.Call) -> ast.expr:
        name = getattr(node.func, "id", "") or getattr(node.func, "attr", "")
        if name == "missing" and not node.args:  # Tests ask it whether they can make network namespaces.
            return ast.Constant("left out: it needs root")
        if name == "in_time" and node.args[1:]:
            node.args[1] = ast.parse("float('inf')", mode="eval").body
        return self.generic_visit(node)
