"""Finds installed NCCL libraries."""

import importlib.util
from pathlib import Path


def files() -> list[str]:
    """Returns the NCCL libraries of NVIDIA's wheel, which torch and CuPy depend on, and those that CuPy installed."""
    try:
        spec = importlib.util.find_spec("nvidia.nccl")
    except ModuleNotFoundError:  # No NVIDIA wheel is installed.
        spec = None
    places = (spec and spec.submodule_search_locations) or ()
    found = [file for place in places for file in Path(place).glob("lib/libnccl.so.2")]
    try:
        found += sorted(Path.home().glob(".cupy/cuda_lib/*/nccl/*/lib/libnccl.so.2"))
    except RuntimeError:  # a user without a home folder
        pass
    return [str(file) for file in found]
