"""Runs a callback after a module has been imported, for import hooks."""

import sys

TYPE_CHECKING = False  # To import typing would delay the start of every rank.
if TYPE_CHECKING:
    from typing import Any


def find_and_then(callback: Any, finder: Any, name: str, path: Any, target: Any) -> Any:
    """Finds a module with the finders after `finder` in sys.meta_path, and has callback(module) run after its import.

    Returns the module's spec, or None if no finder has it.
    """
    later = (each for each in sys.meta_path[sys.meta_path.index(finder) + 1 :] if hasattr(each, "find_spec"))
    spec: Any = next(filter(None, (each.find_spec(name, path, target) for each in later)), None)
    if execute := spec and getattr(spec.loader, "exec_module", None):

        def exec_module(module: Any) -> None:
            execute(module)
            if module.__name__ == name:
                callback(module)

        spec.loader.exec_module = exec_module
    return spec
