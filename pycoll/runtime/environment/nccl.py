"""Finds installed NCCL libraries, and the network interfaces that the user has named for NCCL."""

import importlib.util
import socket
from pathlib import Path

from . import variables


def interfaces() -> str:
    """Returns the interfaces that NCCL_SOCKET_IFNAME selects, separated by commas. "" if it is unset, or only excludes.

    Its items are prefixes, or whole names after "=". One that matches nothing is returned as it is.
    """
    given = variables.text("NCCL_SOCKET_IFNAME")
    if not given or given.startswith(("^", "=")):
        return "" if given.startswith("^") else given.removeprefix("=")
    names = [name for _, name in socket.if_nameindex()]
    matches = (
        [name for name in names if name.startswith(each)] or [each] for each in variables.items("NCCL_SOCKET_IFNAME")
    )
    return ",".join(name for each in matches for name in each)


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
