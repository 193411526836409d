"""Imported by every Python that starts with this folder in PYTHONPATH, before the program: installs the stand-in."""

import importlib
import os
import sys
from pathlib import Path

import cuda_stand_in

cuda_stand_in.install()
if os.environ.get("STAND_IN_TORCH") == "1":
    cuda_stand_in.install_in_torch()
if os.environ.get("STAND_IN_CUPY") == "1":
    importlib.import_module("cuda_stand_in.real_cupy").install()

# The machine may have a sitecustomize of its own, which this one hides.
_ours = sys.modules.pop(__name__)
sys.path[:] = [path for path in sys.path if Path(path) != Path(__file__).parent]
importlib.invalidate_caches()
try:
    importlib.import_module(__name__)
except ModuleNotFoundError:
    sys.modules[__name__] = _ours
