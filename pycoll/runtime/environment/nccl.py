"""Where an installed NCCL is."""

import importlib.util
from pathlib import Path


def files() -> list[str]:
    """Of NVIDIA's wheel, which torch and CuPy bring along; of what CuPy has installed by itself."""
    try:
        spec = importlib.util.find_spec("nvidia.nccl")
    except ModuleNotFoundError:  # no wheel of NVIDIA's at all
        spec = None
    places = (spec and spec.submodule_search_locations) or ()
    found = [file for place in places for file in Path(place).glob("lib/libnccl.so.2")]
    try:
        found += sorted(Path.home().glob(".cupy/cuda_lib/*/nccl/*/lib/libnccl.so.2"))
    except RuntimeError:  # a user without a home folder
        pass
    return [str(file) for file in found]
