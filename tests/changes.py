"""Asks git which files and which test functions are new. tiers.py selects tests by the answers."""

import ast
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path


def _git(root: Path, *words: str) -> list[str]:
    """Returns the lines of its output, and none without git or a repository."""
    if not shutil.which("git"):
        return []
    line = ["git", "-c", "core.quotePath=false", *words]
    return subprocess.run(line, cwd=root, capture_output=True, encoding="utf-8", timeout=60).stdout.split("\n")[:-1]


def _changed_since(root: Path, commit: str) -> list[str]:
    tracked = _git(root, "diff", "--name-only", "--relative", "--no-renames", commit, "--")
    return tracked + _git(root, "ls-files", "-o", "--exclude-standard")


def changed_files(root: Path, base: str) -> list[str]:
    """Lists the changes since the checkout left `base`. On that branch, or without it, the last commit counts."""
    fork = _git(root, "merge-base", base, "HEAD")
    parent = _git(root, "rev-parse", "--verify", "HEAD~") or ["HEAD"]
    return _changed_since(root, (fork if fork and fork != _git(root, "rev-parse", "HEAD") else parent)[0])


def _tests_in(scope: ast.Module | ast.ClassDef, prefix: str) -> Iterator[str]:
    for node in scope.body:
        if isinstance(node, ast.ClassDef) and node.name.startswith("Test"):
            yield from _tests_in(node, f"{prefix}::{node.name}")
        elif isinstance(node, ast.FunctionDef) and node.name.startswith("test"):
            yield f"{prefix}::{node.name}"


def new_tests(root: Path, release: str) -> set[str] | None:
    """Returns pytest's ids of the test functions that this release lacks, or None if there is no history.

    In a shallow clone, its oldest commit stands for the release.
    """
    commits = _git(root, "merge-base", release, "HEAD") or _git(root, "rev-list", "--max-parents=0", "HEAD")
    if not commits:
        return None
    moves = _git(root, "diff", "--name-status", "--relative", "-M", "--diff-filter=R", commits[0], "--", "tests")
    moved_from = {new: old for _, old, new in (line.split("\t") for line in moves)}
    found: set[str] = set()
    for file in _changed_since(root, commits[0]):
        if fnmatch(file, "tests/*.py") and (root / file).exists():
            with suppress(SyntaxError):  # pytest reports it, if the file is one of those that it runs.
                before = ast.parse("\n".join(_git(root, "show", f"{commits[0]}:./{moved_from.get(file, file)}")))
                found |= {*_tests_in(ast.parse((root / file).read_bytes()), file)} - {*_tests_in(before, file)}
    return found
