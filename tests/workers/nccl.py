"""algo="nccl": the collectives that NCCL has, on ranks that have a device each."""

import numpy as np
from support import devices
from support.cases import RANK, SIZE, Cases, comm, raises, ramp, total
from support.devices import to_device, to_host
from workers.collectives import OF_EACH_SIZE, REDUCING, Job, run
from workers.oracle import BOOL, COMPLEX, DTYPES, OPS, defined

import pycoll
from pycoll import InvalidArgument

devices.number = RANK

KINDS = (*REDUCING, "broadcast", "allgather")
UNKNOWN = [*COMPLEX, BOOL, *map(np.dtype, ("int16", "uint16"))]  # to NCCL's sums
CASES = Cases()
case = CASES.add


def refuses(dtype: np.dtype, op: str) -> bool:
    return dtype in UNKNOWN or op in ("and", "or", "xor")


@case
def matrix() -> None:
    for kind in KINDS:
        for turn, dtype in enumerate(DTYPES):
            for op in OPS if kind in REDUCING else ("sum",):
                if not defined(op, dtype) or (kind in REDUCING and refuses(dtype, op)):
                    continue
                for count in (0, 1, 1009) if dtype in OF_EACH_SIZE and op == "sum" else (SIZE + 1,):
                    run(Job(kind, "nccl", dtype, op, count, in_place=(turn + count) % 2 == 0))


@case
def uneven() -> None:
    counts = tuple(0 if rank % 3 == 2 else 13 + rank for rank in range(SIZE))
    for kind in ("reduce_scatter", "allgather"):
        for dtype in OF_EACH_SIZE:
            if kind == "allgather" or dtype not in UNKNOWN:
                run(Job(kind, "nccl", dtype, "sum", 0, counts=counts))


@case
def large() -> None:
    for kind in KINDS:
        run(Job(kind, "nccl", np.dtype(np.float32), "sum", 700_001))


@case
def among_others() -> None:
    """Operations of NCCL's and of pycoll's, each on what the one before has made."""
    x, lists = to_device(ramp(RANK, 5000)), [to_device(ramp(RANK, count)) for count in (7, 0, 300)]
    works = [
        comm.allreduce(x, "avg" if turn else "sum", algo="nccl" if turn % 2 else None, wait=False) for turn in range(8)
    ]
    comm.allreduce(lists, algo="nccl")
    for work in works:
        work.synchronize(20)
    np.testing.assert_array_equal(to_host(x), total(5000))
    for each, count in zip(lists, (7, 0, 300), strict=True):
        np.testing.assert_array_equal(to_host(each), total(count))


@case
def what_it_has_not() -> None:
    x, other = (to_device(np.ones(SIZE, np.float32)) for _ in range(2))
    short = to_device(np.ones(3, np.int16))
    whole = to_device(np.ones(3, np.int32))
    raises(InvalidArgument, 'algo "nccl", which does not do that', lambda: comm.alltoall(x, other, algo="nccl"))
    raises(InvalidArgument, 'algo "nccl", which cannot reduce i16', lambda: comm.allreduce(short, algo="nccl"))
    raises(InvalidArgument, 'algo "nccl", which has no xor', lambda: comm.allreduce(whole, "xor", algo="nccl"))
    raises(InvalidArgument, "takes arrays on CUDA devices", lambda: comm.allreduce(np.ones(3), algo="nccl"))
    raises(InvalidArgument, "with a codec", lambda: comm.allreduce(x, algo="nccl", codec=pycoll.Int8()))
