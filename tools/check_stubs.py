#!/usr/bin/env python3
"""The stubs of the compiled modules against what was built; and every public name of pycoll has a docstring.

Prints one line for each function or class missing from a stub, each declared one that is gone, and each public name
without documentation; exits with 1 if there is any.
"""

import ast
import importlib
import sys
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent.parent / "pycoll"
MODULES = ("_core", "_records")


def stub_names(body: list[ast.stmt], prefix: str = "") -> set[str]:
    """Dotted public names that a stub declares."""
    names = set()
    for node in body:
        if isinstance(node, ast.ClassDef):
            names |= {prefix + node.name} | stub_names(node.body, f"{prefix}{node.name}.")
        elif isinstance(node, ast.FunctionDef):
            names.add(prefix + node.name)
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            names.add(prefix + node.target.id)
    return {name for name in names if not name.rpartition(".")[2].startswith("_")}


def module_names(module: object) -> set[str]:
    """Dotted public names that the built module has."""
    names = set()
    for name, value in vars(module).items():
        if name.startswith("_"):
            continue
        names.add(name)
        if isinstance(value, type):
            names |= {f"{name}.{member}" for member in vars(value) if not member.startswith("_")}
    return names


def undocumented(module: object) -> list[str]:
    """Public names of the package, and methods of its classes, that have no docstring."""
    found = []
    for name in getattr(module, "__all__", []):
        value = getattr(module, name)
        if not callable(value):
            continue
        if not (value.__doc__ or "").strip():
            found.append(name)
        if isinstance(value, type):
            found += [
                f"{name}.{member}"
                for base in value.__mro__
                if base.__module__.startswith("pycoll")
                for member, body in vars(base).items()
                if not member.startswith("_") and callable(body) and not body.__doc__
            ]
    return found


def differences(name: str) -> list[str]:
    """Between a compiled module and its stub."""
    built = module_names(importlib.import_module(f"pycoll.{name}"))
    stub = stub_names(ast.parse((PACKAGE / f"{name}.pyi").read_text()).body)
    lines = [f"{name}.pyi lacks {one}" for one in sorted(built - stub)]
    return lines + [f"{name}.pyi declares {one}, which the module has not" for one in sorted(stub - built)]


def main() -> int:
    import pycoll

    lines = [line for name in MODULES for line in differences(name)]
    lines += [f"pycoll.{name} has no docstring" for name in undocumented(pycoll)]
    print("\n".join(lines) or "stubs: ok")
    return bool(lines)


if __name__ == "__main__":
    sys.exit(main())
