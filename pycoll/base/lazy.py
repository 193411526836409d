"""Lazy imports, which are used when torch, and not the program, imports pycoll.

A program's own `import pycoll` loads all of the communicator's modules, so that no import can fail later, after a fork
or when file descriptors have run out. torch imports pycoll within init_process_group(), which should be fast, and needs
only a small part of pycoll. Even then, the modules for torch's collectives, failure handling, the monitor and process
exit are loaded before the first group exists: only a call of pycoll's own API may import more.
tests/base/test_lazy_imports.py checks that.
"""

import gc
import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from _pycoll_startup.state import imports_lazily


def is_eager() -> bool:
    """Returns whether to import everything at once. It is False while torch's entry point is importing pycoll."""
    return not imports_lazily.get()


def attributes(package: str, exports: Mapping[str, tuple[str, ...]]) -> Callable[[str], Any]:
    """Returns a module-level `__getattr__` that imports a package's submodules and exported names on first use.

    exports: the exported names, by the submodule that defines them.
    """
    homes = {name: home for home, names in exports.items() for name in names}

    def attribute(name: str) -> Any:
        if name not in homes:
            if name.startswith("_") or not name.isidentifier() or not importlib.util.find_spec(f"{package}.{name}"):
                raise AttributeError(f"module {package!r} has no attribute {name!r}")
            return importlib.import_module(f"{package}.{name}")
        module = sys.modules[package]
        for part in homes[name].split("."):  # Packages come first, so that all threads take their locks in one order.
            module = importlib.import_module(f"{module.__name__}.{part}")
        return vars(sys.modules[package]).setdefault(name, getattr(module, name))

    return attribute


@contextmanager
def collector_paused() -> Iterator[None]:
    """Pauses the garbage collector during a block of imports.

    Imports create many objects and little garbage, and a full collection would visit all of torch's objects.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
