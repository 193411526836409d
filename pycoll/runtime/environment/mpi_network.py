"""Says which MPI runs in this process and which network it has selected, and whether the machine has a fast network.

MPI has no standard call that names its network. What a library does not reveal is left out, never guessed.
"""

import ctypes
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ...base.logger import log
from .mpi_library import INTEL_MPI, MPICH, OPEN_MPI, Library, is_running, loaded_library

_DEVICES = Path("/sys/class")


def describe_mpi() -> str:
    """Describes the running MPI and its network, or returns "" if none runs.

    Examples are "Open MPI 5.0.11, ob1 over sm, tcp" and "MPICH 5.0.2, ch4:ofi over tcp".
    Never raises, and does not communicate.
    """
    found = ""
    try:
        if (library := loaded_library()) and is_running(library):
            found = str(library)
            find_network = {OPEN_MPI: _open_mpi_network, MPICH: _mpich_network}.get(library.vendor)
            if network := find_network and find_network(library):
                found += f", {network}"
    except Exception as error:
        log.debug("MPI does not reveal its network: %r", error)
    return found


def fast_adapters() -> list[str]:
    """Returns the names of this machine's adapters for InfiniBand, RoCE, EFA, Omni-Path and Slingshot."""
    with suppress(OSError):
        return sorted(device.name for kind in ("infiniband", "cxi") for device in (_DEVICES / kind).glob("*"))
    return []


def lacks_rdma(description: str) -> bool:
    """Whether a result of describe_mpi() shows that MPI reaches other hosts by sockets only."""
    slow = r"(tcp|sockets|udp|sm|smcuda|vader)(;\w+)?"
    return bool(re.search(rf"( without RDMA| over {slow}(, {slow})*)$", description))


def _open_mpi_network(library: Library) -> str:
    """Returns the network that Open MPI has selected.

    Open MPI closes the components that it has not selected, which removes their control variables.
    """
    variables = " ".join(_control_variables(library))

    def components(framework: str, *ignored: str) -> str:
        return ", ".join(sorted(set(re.findall(rf"\b{framework}_(\w+)_major_version", variables)) - set(ignored)))

    layer = components("pml", "v", "monitoring")  # These two only wrap another.
    if layer == "cm":
        return f"cm:{_describe_layer(components('mtl'))}"
    idle = "" if open_adapters() else "uct"  # It stays open although it has found no adapter.
    alias = "" if library.version.startswith("4.") else "vader"  # Open MPI 5 also lists sm under its former name.
    if layer == "ob1" and (transports := components("btl", "self", idle, alias)):
        return f"ob1 over {transports}"
    return _describe_layer(layer)


def _control_variables(library: Library) -> Iterator[str]:
    """Yields the names of MPI's control variables, from its tool information interface."""
    calls, level, count = ctypes.CDLL(library.file), ctypes.c_int(), ctypes.c_int()
    calls.MPI_Query_thread(ctypes.byref(level))  # Open MPI applies the level of MPI_T to all of MPI.
    if calls.MPI_T_init_thread(level, ctypes.byref(level)) == 0:
        calls.MPI_T_cvar_get_num(ctypes.byref(count))
        name = ctypes.create_string_buffer(256)
        for index in range(count.value):
            if calls.MPI_T_cvar_get_info(index, name, ctypes.byref(ctypes.c_int(len(name))), *[None] * 7) == 0:
                yield name.value.decode()
        calls.MPI_T_finalize()


def _mpich_network(library: Library) -> str:
    """Returns the network module that MPICH uses: the one that a variable names, or else the first that was built."""
    if library.name == INTEL_MPI:  # It names no device, and by default starts its only module only between hosts.
        on_one_host = os.environ.get("MPI_LOCALNRANKS", "") == os.environ.get("PMI_SIZE")
        fabrics = os.environ.get("I_MPI_FABRICS") or ("shm" if on_one_host else "ofi")
        return "shm" if fabrics == "shm" else _describe_layer("ofi", os.environ.get("I_MPI_OFI_PROVIDER", ""))
    if not (built := re.search(r"Device:\s*(\w+):(.+)", library.details)):
        return ""
    device, modules = built[1], re.findall(r"\w+", built[2])
    if device != "ch4":
        return f"{device}:{built[2].strip()}"
    # MPI_T would give the variable's default, not its value.
    names = (f"{prefix}_CH4_NETMOD" for prefix in ("MPIR_CVAR", "MPIR_PARAM", "MVP", "MPICH"))
    named = next((module for name in names if (module := os.environ.get(name, "").lower()) in modules), "")
    if not named and len(modules) > 1 and Path("/etc/mpich.conf").exists():  # The file may name one.
        return device
    return f"{device}:{_describe_layer(named or modules[0])}"


def _describe_layer(layer: str, provider: str = "") -> str:
    """Returns the name of MPI's network layer, adding for UCX and libfabric the provider or the open RDMA devices.

    UCX and libfabric cannot be asked which network they chose. But FI_PROVIDER may allow only one provider, and RDMA
    needs an open device.
    """
    if layer not in ("ucx", "ofi"):
        return layer
    provider = provider or os.environ.get("FI_PROVIDER", "")
    if layer == "ofi" and re.fullmatch(r"[\w;]+", provider):
        return f"ofi over {provider}"
    opened = open_adapters()
    return f"{layer} with {', '.join(opened)} open" if opened else f"{layer} without RDMA"


def open_adapters() -> list[str]:
    """Returns the RDMA devices that this process has open."""
    names = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # It may have been closed meanwhile.
            if found := re.fullmatch(r"/dev/(?:infiniband/)?((?:uverbs|cxi|hfi1_)\d+)", str(descriptor.readlink())):
                adapter = _DEVICES / "infiniband_verbs" / found[1] / "ibdev"
                names.add(adapter.read_text().strip() if adapter.exists() else found[1])
    return sorted(names)
