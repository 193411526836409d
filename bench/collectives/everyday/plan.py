"""What is measured: settings with their targets, peers, calls, kinds of arrays and sizes."""

from collections.abc import Sequence
from dataclasses import dataclass

from harness.calls import Cell
from harness.libraries import REDUCTIONS

KIB, MIB = 1 << 10, 1 << 20
CORES = 2  # that the ranks and the busy process of every setting share

PEERS = {"openmpi": "mpi4py on Open MPI", "mpich": "mpi4py on MPICH", "gloo": "Gloo"}
EXCHANGES = ("allgather", "gather", "scatter", "alltoall", "broadcast")
CALLS = (*REDUCTIONS, *EXCHANGES, "sendrecv", "send_recv", "mixed", "barrier")
LARGEST_MIXED = 4 * MIB  # Beyond, a change of kind costs nothing that could be seen.

# NumPy has no bfloat16. torch's tensors differ in how they are passed and summed, which two sizes each show.
# Its long ones lie on small pages, where NumPy asks for huge ones.
SIZES = {
    "numpy-float32": (8, KIB, 10_000, 64 * KIB, MIB, 3_000_000, 16 * MIB, 64 * MIB),
    "torch-float32": (KIB, MIB, 16 * MIB),
    "torch-bfloat16": (10_000, 3_000_000),
}
ARRAYS = tuple(SIZES)
# A slow link hides how an array is passed, and longer calls would only repeat the ratio of the bytes on it.
SIZES_ON_HOSTS = {"numpy-float32": (KIB, 10_000, 64 * KIB, MIB), "torch-float32": (), "torch-bfloat16": (400_000,)}


@dataclass(frozen=True)
class Setting:
    """mean, worst: the targets for the geometric mean of the ratios and for the least of them.

    largest: bytes, unless sizes are named. Where ranks wait for a core, longer calls would take most of a run.
    """

    title: str
    ranks: int
    transport: str
    mean: float
    worst: float
    largest: int
    busy: bool = False
    peers: tuple[str, ...] = tuple(PEERS)
    worst_of: tuple[str, ...] = CALLS  # the calls that `worst` applies to
    hosts: int = 1
    rate: str = "none"  # of each host's link


def _on_hosts(hosts: int, each: int, mbit: int, mean: float) -> dict[str, Setting]:
    # The root of a peer's short broadcast does not wait for the others, and pycoll's does.
    common = {"hosts": hosts, "rate": f"{mbit}mbit", "worst_of": tuple(call for call in CALLS if call != "broadcast")}
    title, ranks = f"{hosts} hosts of {each} ranks, {mbit} Mbit/s", hosts * each
    return {
        f"{hosts}x{each}-{over}": Setting(
            f"{title}, {over.upper()}", ranks, over, mean, 0.9, MIB, peers=(peer,), **common
        )
        for over, peer in (("mpi", "openmpi"), ("tcp", "gloo"))
    }


SETTINGS = {
    "shm2": Setting("shared memory, 2 ranks", 2, "shm", 2.0, 1.0, 64 * MIB),
    "shm4": Setting("shared memory, 4 ranks on 2 cores", 4, "shm", 1.5, 0.9, 16 * MIB),
    "busy": Setting("shared memory, 2 ranks beside a busy process", 2, "shm", 1.5, 0.9, 16 * MIB, busy=True),
    "tcp": Setting("TCP on loopback, 2 ranks", 2, "tcp", 1.25, 0.95, 64 * MIB, peers=("openmpi", "gloo")),
    "mpi": Setting(
        "Open MPI over TCP on loopback, 2 ranks",
        2,
        "mpi",
        1.15,
        0.9,
        16 * MIB,
        peers=("openmpi",),
        worst_of=("allreduce",),
    ),
    "10gbit": Setting(
        "2 hosts of 1 rank, 10 Gbit/s, MPI",
        2,
        "mpi",
        0.95,
        1.0,
        16 * MIB,
        peers=("openmpi",),
        worst_of=("allreduce",),
        hosts=2,
        rate="10gbit",
    ),
    **_on_hosts(2, 2, 500, 1.15),
    **_on_hosts(2, 4, 200, 1.3),
}


def cells_of(setting: Setting, arrays: Sequence[str], sizes: Sequence[int] | None, calls: Sequence[str]) -> list[Cell]:
    """Those that use the same buffers follow each other. A barrier has no array, and is measured once."""
    cells = [Cell(arrays[0], 0, "barrier")] if "barrier" in calls else []
    usual = SIZES_ON_HOSTS if setting.rate.endswith("mbit") else SIZES
    for kind in arrays:
        for nbytes in sizes or [size for size in usual[kind] if size <= setting.largest]:
            left_out = ("barrier", "mixed") if nbytes > LARGEST_MIXED else ("barrier",)
            cells += [Cell(kind, nbytes, call) for call in calls if call not in left_out]
    return cells
