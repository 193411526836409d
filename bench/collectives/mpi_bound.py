"""The MPI transport of two ranks, beside mpi4py and beside the most that its guarantees allow.

    mpirun -n 2 --mca pml ob1 --mca btl tcp,self python bench/mpi_bound.py 600,24000,400000,3000000,20000000

The bound is bench/native/mpi_bound.c, which is compiled with mpicc. It has no timeouts, no checks and no binding.
Inputs are written before each call, and results are checked. Figures are mpi4py's median time over the other's.
PYCOLL_MPI_ZERO_COPY=1 applies to both.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from harness import machine
from mpi4py import MPI

import pycoll

WORLD = MPI.COMM_WORLD
PIECES = (60 << 10, 256 << 10, 2 << 20, 16 << 20)  # bytes
TURNS = 11
ZERO_COPY = os.environ.get("PYCOLL_MPI_ZERO_COPY") == "1"
Call = Callable[[], object]


@dataclass
class Case:
    mpi4py: Call
    pycoll: Call
    bare: tuple[int, ...]  # values of `Call` in the C file
    source: np.ndarray[Any, Any]
    result: np.ndarray[Any, Any]
    expected: Any


def compile_bound() -> ctypes.CDLL:
    with tempfile.TemporaryDirectory() as folder:
        source, library = Path(__file__).parents[1] / "native" / "mpi_bound.c", Path(folder) / "bound.so"
        environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        command = ["mpicc", "-O3", "-march=native", "-shared", "-fPIC", str(source), "-o", str(library)]
        subprocess.run(command, check=True, env=environment, timeout=120)
        bound = ctypes.CDLL(str(library))
    bound.prepare.argtypes = [ctypes.c_int] * 2 + [ctypes.c_void_p] * 2 + [ctypes.c_size_t] * 2
    return bound


def cases_of(comm: pycoll.Communicator, count: int) -> dict[str, Case]:
    x, y, half = (np.zeros(n, np.float32) for n in (count, count, count // 2))
    peer, both, w = 1 - comm.rank, np.repeat([1, 2], count // 2), WORLD
    return {
        "allreduce": Case(lambda: w.Allreduce(MPI.IN_PLACE, x), lambda: comm.allreduce(x), (0, 1), x, x, 3),
        "reduce_scatter": Case(
            lambda: w.Reduce_scatter_block(x, half), lambda: comm.reduce_scatter(x, out=half), (2,), x, half, 3
        ),
        "allgather": Case(lambda: w.Allgather(half, y), lambda: comm.allgather(half, out=y), (3,), half, y, both),
        "alltoall": Case(lambda: w.Alltoall(x, y), lambda: comm.alltoall(x, out=y), (4,), x, y, both),
        "broadcast": Case(lambda: w.Bcast(x, 0), lambda: comm.broadcast(x, root=0), (5,), x, x, 1),
        "sendrecv": Case(
            lambda: w.Sendrecv(x, peer, 0, y, peer), lambda: comm.sendrecv(x, peer, y, peer), (6,), x, y, peer + 1
        ),
    }


def seconds_of(case: Case, call: Call, barrier: Call) -> float:
    """The slower rank's mean over a few calls, without the first."""
    calls = 40 if case.source.nbytes <= 64 << 10 else 6 if case.source.nbytes <= 1 << 20 else 2
    case.result[:] = 0
    times = []
    for _ in range(calls + 1):
        case.source[:] = WORLD.rank + 1
        barrier()
        start = time.perf_counter()
        call()
        times.append(time.perf_counter() - start)
    if not (case.result == case.expected).all():
        raise SystemExit(f"rank {WORLD.rank} got a wrong result for {case.source.nbytes} bytes")
    return float(WORLD.allreduce(statistics.fmean(times[1:]), MPI.MAX))


def measure(comm: pycoll.Communicator, bound: ctypes.CDLL, case: Case, count: int) -> list[float]:
    """The medians of mpi4py, pycoll and the bound. The bound's way is chosen in turns that do not count."""

    def bare(way: tuple[int, int]) -> float:
        bound.prepare(way[0], ZERO_COPY, case.source.ctypes.data, case.result.ctypes.data, count, way[1] // 4)
        return seconds_of(case, bound.run, WORLD.Barrier)

    pieces = sorted({min(piece, 4 * count) for piece in PIECES})
    ways = [(call, piece) for call in case.bare for piece in pieces]
    best = min(ways, key=lambda way: statistics.median(bare(way) for _ in range(3)))
    sides = (
        partial(seconds_of, case, case.mpi4py, WORLD.Barrier),
        partial(seconds_of, case, case.pycoll, comm.barrier),
        partial(bare, best),
    )
    turns = [[side() for side in sides] for _ in range(TURNS)]
    return [statistics.median(times) for times in zip(*turns, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sizes", type=lambda text: [int(size) for size in text.split(",")], help="bytes, with commas")
    sizes = parser.parse_args().sizes
    if WORLD.size != 2:
        parser.error(f"this needs 2 ranks, but got {WORLD.size}")
    os.environ["PYCOLL_TRANSPORT"] = "mpi"
    comm, bound = pycoll.init(), compile_bound()
    lines = [f"{MPI.Get_library_version().split(',')[0]}, zero copy {'on' if ZERO_COPY else 'off'}"]
    lines.append("{machine}, commit {commit}".format_map(machine.summary()))
    ratios = []
    for size in sizes:
        count = max(size // 8, 1) * 2
        for name, case in cases_of(comm, count).items():
            theirs, ours, least = measure(comm, bound, case, count)
            ratios.append((theirs / ours, theirs / least))
            figures = f"pycoll {theirs / ours:5.2f}  bound {theirs / least:5.2f}"
            lines.append(f"{name:15}{size:>10} B  mpi4py {1e6 * theirs:9.1f} us  {figures}")
    means = [statistics.geometric_mean(column) for column in zip(*ratios, strict=True)]
    lines.append(f"geometric mean: pycoll {means[0]:.2f}, bound {means[1]:.2f}")
    if comm.rank == 0:
        print("\n".join(lines))
