"""The MPI transport of two ranks, beside mpi4py and beside the most that its guarantees allow.

    mpirun -n 2 --mca pml ob1 --mca btl tcp,self python bench/run.py mpi_bound 600,24000,400000,3000000,20000000

The bound is bench/native/mpi_bound.c, which is compiled with mpicc. It has no timeouts, no checks and no binding.
Inputs are written before each call, and results are checked. Figures are mpi4py's median time over the other's.
PYCOLL_MPI_ZERO_COPY=1 applies to both.
"""

import ctypes
import itertools
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness import machine
from harness.buffers import allocate
from harness.calls import Checked
from harness.command import parser_of
from harness.libraries import Call, Mpi4py, Pycoll
from mpi4py import MPI

import pycoll

WORLD = MPI.COMM_WORLD
PIECES = (60 << 10, 256 << 10, 2 << 20, 16 << 20)  # bytes
TURNS = 11
ZERO_COPY = os.environ.get("PYCOLL_MPI_ZERO_COPY") == "1"
#: The values of `Call` in the C file that do each collective.
BARE = {"allreduce": (0, 1), "reduce_scatter": (2,), "allgather": (3,), "alltoall": (4,), "broadcast": (5,)}
BARE["sendrecv"] = (6,)


def compile_bound() -> ctypes.CDLL:
    with tempfile.TemporaryDirectory() as folder:
        source, library = Path(__file__).parents[1] / "native" / "mpi_bound.c", Path(folder) / "bound.so"
        environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        command = ["mpicc", "-O3", "-march=native", "-shared", "-fPIC", str(source), "-o", str(library)]
        subprocess.run(command, check=True, env=environment, timeout=120)
        bound = ctypes.CDLL(str(library))
    bound.prepare.argtypes = [ctypes.c_int] * 2 + [ctypes.c_void_p] * 2 + [ctypes.c_size_t] * 2
    return bound


def seconds_of(case: Checked, call: Call, barrier: Call) -> float:
    """The slower rank's mean over a few calls, without the first."""
    nbytes, times = case.x.bits.nbytes, []
    for _ in range(41 if nbytes <= 64 << 10 else 7 if nbytes <= 1 << 20 else 3):
        case.write()
        barrier()
        start = time.perf_counter()
        call()
        times.append(time.perf_counter() - start)
    if not case.is_right():
        raise SystemExit(f"rank {WORLD.rank} got a wrong result for {nbytes} bytes")
    return float(WORLD.allreduce(statistics.fmean(times[1:]), MPI.MAX))


def measure(comm: pycoll.Communicator, bound: ctypes.CDLL, name: str, count: int) -> list[float]:
    """The medians of mpi4py, pycoll and the bound. The bound's way is chosen in turns that do not count."""
    x, out = (allocate("numpy-float32", count, None) for _ in range(2))
    theirs, ours = (Checked(library, name, x, out) for library in (Mpi4py(), Pycoll(comm)))
    result = x if name in ("allreduce", "broadcast") else out

    def bare(way: tuple[int, int]) -> float:
        bound.prepare(way[0], ZERO_COPY, x.bits.ctypes.data, result.bits.ctypes.data, count, way[1] // 4)
        return seconds_of(theirs, bound.run, WORLD.Barrier)

    ways = itertools.product(BARE[name], sorted({min(piece, 4 * count) for piece in PIECES}))
    best = min(ways, key=lambda way: statistics.median(bare(way) for _ in range(3)))
    turns = [
        (seconds_of(theirs, theirs.call, WORLD.Barrier), seconds_of(ours, ours.call, comm.barrier), bare(best))
        for _ in range(TURNS)
    ]
    return [statistics.median(times) for times in zip(*turns, strict=True)]


def main() -> None:
    parser = parser_of(__doc__)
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
        for name in BARE:
            theirs, ours, least = measure(comm, bound, name, max(size // 8, 1) * 2)
            ratios.append((theirs / ours, theirs / least))
            figures = f"pycoll {theirs / ours:5.2f}  bound {theirs / least:5.2f}"
            lines.append(f"{name:15}{size:>10} B  mpi4py {1e6 * theirs:9.1f} us  {figures}")
    means = [statistics.geometric_mean(column) for column in zip(*ratios, strict=True)]
    lines.append(f"geometric mean: pycoll {means[0]:.2f}, bound {means[1]:.2f}")
    if comm.rank == 0:
        print("\n".join(lines))
