"""A suspended call on CUDA arrays keeps its place in the caller's stream."""

import numpy as np
from cuda_stand_in.arrays import DeviceArray, Stream
from numpy.testing import assert_array_equal
from support.cases import RANK, Cases, comm, ramp, total
from workers.late_peers import late

CASES = Cases()
case = CASES.add


@case
def sums():
    for count, dtype in ((5, np.float32), (300_000, np.float16)):
        x = DeviceArray(ramp(RANK, count, dtype), 0, Stream())
        late(lambda x=x: comm.allreduce(x))
        assert_array_equal(x.get(), total(count, dtype))


@case
def messages():
    x = DeviceArray(ramp(RANK, 300_000), 0, Stream())
    late(lambda: comm.send(x, 0) if RANK else comm.recv(x, 1))
    assert_array_equal(x.get(), ramp(1, 300_000))
