"""Describes where and how a benchmark ran, for its JSON file and for the comments above its table."""

from __future__ import annotations

import datetime
import os
import platform
from collections import Counter
from typing import TYPE_CHECKING, Any

import numpy as np

from ... import _build_info, _core
from ...base.logger import counted
from ..machine import read_if_there

if TYPE_CHECKING:
    from .harness import Bench


def environment_of(bench: Any) -> dict[str, Any]:
    named = (line for line in read_if_there("/proc/cpuinfo").splitlines() if line.startswith("model name"))
    machine = next(named, "").partition(":")[2].strip() or platform.machine()
    environment = {
        "machine": machine,
        "cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count(),
        "python": platform.python_version(),
        "numpy": np.__version__,
        "pycoll": _build_info.VERSION,
        "simd": _core.simd(),
        "compiler": _build_info.COMPILER,
        "mpi": None,
        "mpi4py": None,
        "ranks": bench.comm.size,
        "transport": bench.comm.transport,
        "time": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
    }
    if bench.peer is not None:
        import mpi4py
        from mpi4py import MPI

        environment["mpi"] = MPI.Get_library_version().split("\n")[0].split(",")[0].strip("\0 ")
        environment["mpi4py"] = mpi4py.__version__
    return environment


def header(bench: Bench, environment: dict[str, Any]) -> None:
    e, a = environment, bench.arguments
    mpi = f"{e['mpi']}, mpi4py {e['mpi4py']}" if e["mpi"] else "no peer"
    print(
        f"# {bench.collective.name}: {counted(e['ranks'], 'rank')}, transport {e['transport']}; {e['machine']}, "
        f"{counted(e['cores'], 'core')} per rank"
    )
    print(
        f"# pycoll {e['pycoll']} ({e['simd']}, {e['compiler']}), Python {e['python']}, NumPy {e['numpy']}; "
        f"{mpi}; {e['time']}"
    )
    hosts = ", ".join(f"{host} ({counted(ranks, 'rank')})" for host, ranks in Counter(e["hosts"]).items())
    print(f"# hosts {hosts}; {e['mpi_network'] or 'no MPI'}")
    chosen = "".join(f", {key} {value}" for key in ("root", "window", "codec") if (value := vars(a)[key]) is not None)
    memory = ("symmetric" if a.symmetric else "private") + (" on CUDA devices" if a.device == "cuda" else "")
    print(
        f"# algorithm {a.algo or 'chosen'}{chosen}, pycoll's memory {memory}, {a.rounds} rounds, "
        f"iterations {a.iterations}; times are those of the slowest rank"
    )
