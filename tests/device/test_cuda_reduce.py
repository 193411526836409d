"""The reduce kernels on a device, called by addresses: sums of several arrays, in the bits of NumPy."""

import numpy as np
import pytest
from support.devices import why_none

_cuda = pytest.importorskip("pycoll._cuda", reason="built without nvcc")
pytestmark = [pytest.mark.gpu, pytest.mark.skipif(bool(why_none()), reason=why_none())]

DTYPES = {"f32": np.float32, "f64": np.float64, "i32": np.int32, "u8": np.uint8}
OPS = {"sum": np.add, "max": np.maximum, "prod": np.multiply}


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("op", OPS)
def test_several_arrays_are_reduced_at_once(dtype, op):
    from cuda_stand_in.arrays import DeviceArray

    for count in (1, 1003, 70_000):
        parts = [(np.arange(count) % 5 + i).astype(DTYPES[dtype]) for i in range(3)]
        sources, out = [DeviceArray(part) for part in parts], DeviceArray(np.zeros(count, DTYPES[dtype]))
        _cuda.reduce_all(out.address, [each.address for each in sources], count, dtype, op)
        np.testing.assert_array_equal(out.get(), OPS[op].reduce(parts))
        _cuda.reduce_all(sources[0].address, [sources[0].address, sources[1].address], count, dtype, op)
        np.testing.assert_array_equal(sources[0].get(), OPS[op](parts[0], parts[1]))


def test_the_sum_is_divided_once():
    from cuda_stand_in.arrays import DeviceArray

    x, out = DeviceArray(np.full(1000, 1.0, np.float32)), DeviceArray(np.zeros(1000, np.float32))
    _cuda.reduce_all(out.address, [x.address] * 7, 1000, "f32", "sum", 3)
    assert (out.get() == np.float32(7 / 3)).all()
