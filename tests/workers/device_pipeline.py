"""Ordinary arrays of a device that are longer than the inboxes through which they pass."""

import functools

import numpy as np
from cuda_stand_in.arrays import DeviceArray
from numpy.testing import assert_array_equal
from support.cases import RANK, SIZE, Cases, comm

CASES = Cases()
case = CASES.add

LONG = (9 << 20) + 24  # bytes: two whole segments and a part of one


def noise(count, dtype, offset=0):
    """This rank's, on the host and on the device, where it begins `offset` elements behind an aligned address."""
    draw = np.random.default_rng([RANK, count])
    x = (draw.standard_normal(count + offset, np.float32) * 40).astype(dtype)
    return x[offset:].copy(), DeviceArray(x)[offset:]


@case
def reductions_have_the_bits_of_the_host():
    for dtype, op, offset in ((np.float32, "avg", 0), (np.float16, "sum", 1)):
        host, device = noise(LONG // np.dtype(dtype).itemsize, dtype, offset)
        assert_array_equal(comm.allreduce(device, op).get(), comm.allreduce(host, op, algo="direct"))
    for dtype, op in ((np.int8, "max"), (np.int16, "xor"), (np.bool_, "and"), (np.complex64, "prod")):
        host, device = noise(300_001 // np.dtype(dtype).itemsize, dtype, 3)
        assert_array_equal(comm.allreduce(device, op).get(), comm.allreduce(host, op, algo="direct"))


@case
def every_collective_in_several_segments():
    each = LONG // 4 // SIZE // 2
    for name, count, options in (
        ("broadcast", each * SIZE + 1, {"root": SIZE - 1}),
        ("reduce", each * SIZE + 1, {"root": 1}),
        ("reduce_scatter", each * SIZE, {}),
        ("allgather", each, {}),
        ("gather", each, {"root": 1}),
        ("alltoall", each * SIZE, {}),
    ):
        host, device = noise(count, np.float32)
        run = functools.partial(getattr(comm, name), algo="direct", **options)
        wanted = run(host)
        if name in ("broadcast", "reduce") or wanted is None:
            got = run(device)
        else:
            got = run(device, out=DeviceArray(np.zeros_like(wanted)))
        if RANK == 1 or name not in ("reduce", "gather"):
            assert_array_equal(got.get(), wanted, name)
