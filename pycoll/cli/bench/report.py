"""What a benchmark prints: where it ran, and a row a size with nccl-tests' columns."""

from __future__ import annotations

import datetime
import os
import platform
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from ... import _build_info, _core
from ...logger import counted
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
        "time": datetime.datetime.now(datetime.timezone.utc).isoformat(timespec="seconds"),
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
    print(
        f"# algorithm {a.algo or 'chosen'}, pycoll's memory {'symmetric' if a.symmetric else 'private'}, {a.rounds} "
        f"rounds, iterations {a.iterations}; times are those of the slowest rank"
    )
    names = ["size", "count", "type", "redop", "time", "algbw", "busbw", "#wrong", "p50", "p99", "wire", "error"]
    units = ["B", "elements", "-", "-", "us", "GB/s", "GB/s", "-", "us", "us", "B", "-"]
    if bench.peer is not None:
        names, units = [*names, "mpi4py", "ratio"], [*units, "us", "x"]
    for words in (names, units):
        print("#" + _cells(("" if word == "-" else word for word in words), comment=True))


WIDTHS = (11, 10, 8, 5, 10, 8, 8, 7, 10, 10, 10, 8, 10, 6)


def _cells(words: Iterator[str] | list[str], *, comment: bool = False) -> str:
    line = " ".join(f"{word:>{width}}" for word, width in zip(words, WIDTHS, strict=False))
    return line[1:] if comment else line


def row(result: dict[str, Any], bench: Bench) -> str:
    dash = "-"
    words = [
        str(result["bytes"]),
        str(result["count"]),
        result["dtype"] if bench.collective.has_data else dash,
        result["op"] or dash,
        _number(result["time_us"]),
        f"{result['algbw_gbs']:.2f}",
        f"{result['busbw_gbs']:.2f}",
        dash if result["wrong"] is None else str(result["wrong"]),
        _number(result["p50_us"]),
        _number(result["p99_us"]),
        str(result["wire_bytes"]),
        dash if result["max_error"] is None else f"{result['max_error']:.0e}" if result["max_error"] else "0",
    ]
    if result["peer"]:
        words += [_number(result["peer"]["time_us"]), f"{result['peer']['ratio']:.2f}"]
    return _cells(words)


def _number(us: float) -> str:
    return f"{us:.2f}" if us < 100 else f"{us:.1f}" if us < 10000 else f"{us:.0f}"
