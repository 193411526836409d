"""Collectives with a codec between the GPUs of one machine give the CPU's bits, in results and in residuals."""

import ctypes
from typing import Any

import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from numpy.testing import assert_array_equal
from support.cases import RANK, SIZE, Cases, comm
from support.feedback_rule import QUANTIZERS, arrays, encoded, group_of

from pycoll import (
    Cast,
    Chain,
    Elias,
    Feedback,
    Fp8,
    Identity,
    Int2,
    Int4,
    Int8,
    RandomK,
    SharedScale,
    Sign,
    TileTopK,
    TopK,
)

CASES = Cases()
case = CASES.add


def noise(count: int, dtype: Any = np.float32) -> np.ndarray:
    return np.random.default_rng([RANK, count]).standard_normal(count, np.float32).astype(dtype)


def compare(codec: Any, x: np.ndarray, *, feedback: bool = True, chunks: bool = True, left: Any = None) -> None:
    """Runs an allreduce and, with `chunks`, the other two collectives, where rank 1 owns nothing.

    left: the first residual, which is then bounded as an optimizer's is.
    """
    device = RANK % runtime.get("cudaGetDeviceCount", ctypes.c_int)
    runtime.call("cudaSetDevice", device)
    stream, results = Stream(), []
    counts = [0 if rank == 1 else len(x) // SIZE for rank in range(SIZE)]
    counts[0] += len(x) - sum(counts)
    for place in (np.array, lambda array: DeviceArray(array, device, stream)):
        total, parts, own = place(x), place(x), place(x[: counts[RANK]])
        residuals = [place(np.zeros(count, np.float32)) for count in (len(x), counts[RANK])]
        residuals[0] = residuals[0] if left is None else place(left)
        whole, part = (Feedback(residual=each) if feedback else None for each in residuals)
        if left is not None:
            whole._set_rule(2, 0.25)
        comm.allreduce(total, "avg" if feedback else "sum", codec=codec, step=1, feedback=whole)
        if chunks:
            comm.reduce_scatter(parts, own, "avg", counts=counts, codec=codec, step=2, feedback=whole)
            comm.allgather(own, parts, counts=counts, codec=codec, step=3, feedback=part)
        results.append([total, own, parts, *residuals])
    for i, (wanted, got) in enumerate(zip(*results, strict=True)):
        bits = f"u{wanted.itemsize}"
        assert_array_equal(got.get().view(bits), wanted.view(bits), f"{codec}, {len(x)} elements, array {i}")


@case
def non_finite_values() -> None:
    x = noise(9001)
    x[[5, 7000 + RANK]] = (-1) ** RANK * np.inf, np.nan
    for codec in (
        Int8(rounding="stochastic"),
        Fp8(),
        Sign(),
        Int2(),
        Elias(),
        TileTopK(0.03),
        TopK(0.05),
        RandomK(0.1),
    ):
        compare(codec, x)


@case
def bounded_residuals() -> None:
    for codec in Int8(), Elias(), Int2(), SharedScale(8):
        x, left = arrays(3 * 4096 + 700, 4096, 1)
        compare(codec, x * np.float32(RANK + 1), chunks=codec.encodes_alone, left=left)
    stream = Stream()
    for codec in QUANTIZERS[RANK::SIZE]:
        given = codec, *arrays(8 * group_of(codec) + 513, group_of(codec), 3), (2, 0.25), 3
        device = runtime.get("cudaGetDevice", ctypes.c_int)
        (wire, *wanted), (payload, *came) = (
            encoded(*given),
            encoded(*given, lambda x, d=device: DeviceArray(x, d, stream)),
        )
        assert payload.get().tobytes().startswith(wire[32:].tobytes()), codec  # A device's has no header.
        for theirs, ours in zip(wanted, came, strict=True):
            assert_array_equal(ours.get().view("u4"), theirs.view("u4"), f"{codec}")


@case
def halves() -> None:
    compare(Int4(), noise(5003, np.float16))
    compare(Cast(), noise(2, np.float16), feedback=False)


@case
def top_k_of_clustered_entries_and_zeros() -> None:
    x = noise(6000)
    x[:4000] = x[4300 + 100 * RANK :] = 0
    compare(Chain(TopK(0.1, exact=True), Int4()), x)
    compare(Chain(TopK(1.0), Cast()), noise(50), feedback=False)


@case
def random_k_sums_in_the_order_of_the_host() -> None:
    for count in (1000, 10_000, 280_000):
        compare(RandomK(0.5), noise(count), feedback=False, chunks=False)


@case
def payloads_that_exceed_the_inboxes() -> None:
    compare(Identity(), noise((2 << 20) + 77), feedback=False, chunks=False)
