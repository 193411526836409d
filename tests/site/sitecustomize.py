"""Imported by every Python that a test starts, before its program: keeps the garbage collector out of large imports.

Tests start several hundred processes that import torch. It makes a million objects that live to the end, and the
collector would walk them again and again: while they are made, and for a second at exit.
"""

import gc
import importlib
import sys
from importlib.util import find_spec
from pathlib import Path

LARGE = {"torch", "torch._dynamo", "sklearn", "sklearn.datasets", "matplotlib.pyplot", "lightning", "accelerate"}


class Finder:
    """Finds a large module as the other finders do, and takes what its import makes out of the collector's sight."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in LARGE:
            return None
        LARGE.remove(name)
        spec = find_spec(name)
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module):
            if not gc.isenabled():
                return execute(module)
            gc.disable()
            try:
                return execute(module)
            finally:
                gc.freeze()
                gc.enable()

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder)

# The machine may have a sitecustomize of its own, which this one hides.
_ours = sys.modules.pop(__name__)
sys.path[:] = [path for path in sys.path if Path(path) != Path(__file__).parent]
try:
    importlib.import_module(__name__)
except ModuleNotFoundError:
    sys.modules[__name__] = _ours
