"""Overlap of device copies and the transport when GPU memory is staged through the host, on the CUDA mock.

    PYTHONPATH=tests/cuda_stand_in/site:tests STAND_IN_SEED=0 STAND_IN_BUS=3e8 \\
        pycoll run -n 2 --transport mpi bench/run.py staging

The device is the stand-in's, with so slow a bus that processors have time for all else. A share is 1 if nothing but the
slowest stage took time, and below 0.5 for one stage after the other. The exit code is 1 if a target is missed.
"""

import ctypes
import time
from collections.abc import Callable
from functools import partial

import harness  # noqa: F401 (It makes the CUDA mock importable.)

# isort: split
import numpy as np
from cuda_stand_in.arrays import TO_DEVICE, TO_HOST, DeviceArray, Stream
from cuda_stand_in.runtime import call, get
from harness.command import parser_of
from harness.targets import Targets

import pycoll

BYTES, SEGMENT, ROUNDS = 32 << 20, 512 << 10, 8


def seconds(comm: pycoll.Communicator, stream: Stream, body: Callable[[], object]) -> float:
    taken = []
    for _ in range(ROUNDS):
        comm.barrier()
        begin = time.perf_counter()
        body()
        stream.synchronize()
        taken.append(time.perf_counter() - begin)
    return float(comm.allreduce(np.array([min(taken)]), "max")[0])


def measure(comm: pycoll.Communicator) -> dict[str, float]:
    stream, other = Stream(), Stream()
    host = np.ones(BYTES // 4, np.float32)
    x = DeviceArray(host, stream=stream)
    pinned = get("cudaHostAlloc", ctypes.c_void_p, BYTES, 0)

    def copies(kind: int) -> None:
        to, source = (pinned, x.address) if kind == TO_HOST else (x.address, pinned)
        for at in range(0, BYTES, SEGMENT):
            call("cudaMemcpyAsync", to + at, source + at, SEGMENT, kind, stream.handle)

    def both_ways() -> None:
        call("cudaMemcpyAsync", pinned, x.address, BYTES // 2, TO_HOST, stream.handle)
        call("cudaMemcpyAsync", x.address + BYTES // 2, pinned + BYTES // 2, BYTES // 2, TO_DEVICE, other.handle)
        other.synchronize()

    def message(array: object) -> None:
        comm.send(array, 1) if comm.rank == 0 else comm.recv(array, 0)

    timed = partial(seconds, comm, stream)
    bus = max(timed(partial(copies, TO_HOST)), timed(partial(copies, TO_DEVICE)))
    shares = {"the bus both ways": bus / 2 / timed(both_ways)}
    for name, operation in (("broadcast", comm.broadcast), ("message", message)):
        shares[name] = max(bus, timed(partial(operation, host))) / timed(partial(operation, x))
    return shares


def main() -> None:
    parser_of(__doc__).parse_args()
    comm = pycoll.init(timeout=60)
    shares = measure(comm)
    if comm.rank == 0:
        targets = Targets()
        for name, share in shares.items():
            targets.check(f"{name}: share of the slowest stage's speed", share, least=0.7)
        targets.exit()
