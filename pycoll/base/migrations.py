"""Lifts what earlier releases stored to today's layout, so that no other module knows an old one.

docs/stability.md lists the formats, and tests/released/ has samples of each release. `import pycoll` loads this module,
so it imports nothing heavy.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# ---- Pickles

#: Where the classes now are that pickles of version 1 name.
_PICKLED_MODULES = {
    "pycoll.compression": "pycoll.optim.compression",
    "pycoll.powersgd": "pycoll.codec.powersgd",
    "pycoll.schedule": "pycoll.codec.schedule",
}


class _PickledModules:
    """Finds and loads _PICKLED_MODULES. Python asks it last, so other imports do not pay for it."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in _PICKLED_MODULES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(_PICKLED_MODULES[module.__name__])


def serve_pickled_modules() -> None:
    """Lets pickle import the modules that old pickles name."""
    sys.meta_path.append(_PickledModules())


def lift_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields of a pickled Compression under their present names."""
    return {"intra_node" if name == "everywhere" else name: value for name, value in fields.items()}
