"""An import hook's way to act when a module has been imported."""

import sys

TYPE_CHECKING = False  # To import typing would delay the start of every rank.
if TYPE_CHECKING:
    from typing import Any


def find_and_then(act: Any, finder: Any, name: str, path: Any, target: Any) -> Any:
    """The spec that the finders after `finder` give. Its loader calls act(module) once the module has run."""
    later = (each for each in sys.meta_path[sys.meta_path.index(finder) + 1 :] if hasattr(each, "find_spec"))
    spec: Any = next(filter(None, (each.find_spec(name, path, target) for each in later)), None)
    if execute := spec and getattr(spec.loader, "exec_module", None):

        def exec_module(module: Any) -> None:
            execute(module)
            if module.__name__ == name:
                act(module)

        spec.loader.exec_module = exec_module
    return spec
