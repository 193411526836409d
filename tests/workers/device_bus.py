"""The bytes that cross PCIe, counted on the stand-in with STAND_IN_RACES."""

import ctypes

import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray
from support.cases import RANK, SIZE, Cases, comm

from pycoll import Feedback, RandomK, TopK

CASES = Cases()
case = CASES.add


def on_device(x):
    device = RANK % runtime.get("cudaGetDeviceCount", ctypes.c_int)
    runtime.call("cudaSetDevice", device)
    return DeviceArray(x, device)


def crossing(call):
    """Bytes to the device and to the host in a call that is not the first."""
    for _ in range(2):
        runtime.call("cudaDeviceSynchronize")
        before = runtime.bus_bytes()
        call()
        runtime.call("cudaDeviceSynchronize")
    return np.subtract(runtime.bus_bytes(), before)


@case
def own_chunks_stay():
    """A rank reads its peers' terms and their results, as in a ring, and writes each byte once."""
    for count in (SIZE * 8192, SIZE * 49152):  # The first is short enough for one shot with peer access.
        x = on_device(np.ones(count, np.float32))
        read, written = crossing(lambda x=x: comm.allreduce(x)) / x.nbytes
        assert (x.get() == SIZE**2).all()
        assert abs(read - 2 * (SIZE - 1) / SIZE) < 0.01 and abs(written - 1) < 0.01, (read, written)


@case
def only_entries_cross():
    """Entries have at most 8 bytes. The owner's rest and the result are each about as many as a selection."""
    count, k = SIZE * 20_000, 200
    x, residual = (on_device(np.random.default_rng([RANK, i]).standard_normal(count, np.float32)) for i in range(2))
    own = on_device(np.ones(count // SIZE, np.float32))
    for codec in (TopK(k=k), RandomK(k=k)):
        how = {"codec": codec, "feedback": Feedback(residual=residual)}
        for call in (
            lambda how=how: comm.allreduce(x, **how),
            lambda how=how: comm.reduce_scatter(x, own, **how),
            lambda codec=codec: comm.allgather(own, x, codec=codec),
        ):
            moved = crossing(call)
            assert (moved > 0).all() and (moved < 3 * 8 * k).all(), (codec, moved)
