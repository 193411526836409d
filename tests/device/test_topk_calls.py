"""Top-k on a device makes the same few CUDA calls at any size, counted on the stand-in."""

from collections import Counter
from collections.abc import Callable

import cuda_stand_in
import numpy as np
import pytest
from cuda_stand_in import runtime
from support.devices import to_device, to_host

from pycoll import TopK
from pycoll.codec import encode, most_bytes

_cuda = pytest.importorskip("pycoll._cuda", reason="built without nvcc")

pytestmark = pytest.mark.skipif(bool(cuda_stand_in.why_not()), reason=cuda_stand_in.why_not())

COUNTS = [5000, 300_000]
FEW = {"cudaMallocFromPoolAsync": 1, "cudaMemsetAsync": 1, "cudaLaunchKernel": 2, "cudaFreeAsync": 1}


def enqueued_by(work: Callable[[], object]) -> Counter[str]:
    """How often work() makes each call that gives a stream something to do, or waits for one."""
    return Counter(
        name for name in runtime.calls_of(work) if any(w in name for w in ("Async", "Launch", "Synchronize"))
    )


def normal(count: int, seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(count).astype(np.float32)


@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize(
    "codec",
    [TopK(0.01), TopK(0.01, exact=True), TopK(0.01, values="int4"), TopK(0.9)],
    ids=["near", "exact", "int4", "dense"],
)
def test_an_encoding_is_two_kernels(codec: TopK, count: int) -> None:
    x, residual = normal(count, 0), normal(count, 1)
    own, own_residual, wire = (to_device(a) for a in (x, residual, np.zeros(most_bytes(codec, count), np.uint8)))
    assert enqueued_by(lambda: _cuda.encode(codec.core, own, wire, own_residual)) == FEW
    wanted = encode(x, codec, residual=residual)
    assert to_host(wire)[: len(wanted)].tobytes() == wanted.tobytes()
    assert to_host(own_residual).tobytes() == residual.tobytes()


@pytest.mark.parametrize("count", COUNTS)
def test_a_selection_is_two_kernels(count: int) -> None:
    x, k = normal(count, 0), count // 100
    own, value = to_device(x), to_device(np.zeros(k, np.float32))
    index, kept = (to_device(np.zeros(length, np.int32)) for length in (k, 2))
    assert enqueued_by(lambda: _cuda.select_topk(own, k, index, value, kept)) == FEW
    np.testing.assert_array_equal(to_host(index), np.sort(np.argsort(-np.abs(x), kind="stable")[:k]))
