"""pycoll.runtime.messages.pickling: objects as one array of bytes."""

import numpy as np
import pytest

from pycoll.runtime.messages.pickling import dumps, loads


@pytest.mark.parametrize("count", [0, 1, 3, 40])
def test_arrays_lie_in_the_message(count):
    arrays = [np.arange(17 * i, dtype=np.float32) for i in range(count)]  # the first is empty
    mixed = {"name": "x" * count, "arrays": arrays, "columns": np.arange(12).reshape(3, 4)[:, 1]}
    message = dumps(mixed)
    for array in arrays:
        array += 1  # what was copied stays as it was
    got = loads(message)
    assert got["name"] == mixed["name"] and np.array_equal(got["columns"], [1, 5, 9])
    for i, array in enumerate(got["arrays"]):
        assert array.dtype == np.float32 and np.array_equal(array, np.arange(17 * i))
        assert not i or (np.shares_memory(array, message) and array.ctypes.data % 4 == 0 and array.flags.writeable)
    assert message.nbytes < sum(array.nbytes for array in arrays) + 100 * count + 600


def test_memory_of_tensors_is_not_pickled():
    torch = pytest.importorskip("torch")
    tensors = [torch.arange(5000.0).reshape(50, 100), torch.ones(3000, dtype=torch.bfloat16), torch.zeros(0, 3)]
    content = {"tensors": tensors, "transposed": tensors[0].T, "grad": torch.ones(2, requires_grad=True)}
    message = dumps(content)
    assert message.size < 2 * 20_000 + 6_000 + 2_000
    back = loads(message)
    assert all(torch.equal(a, b) and a.dtype == b.dtype for a, b in zip(back["tensors"], tensors, strict=True))
    assert torch.equal(back["transposed"], tensors[0].T) and back["grad"].requires_grad
