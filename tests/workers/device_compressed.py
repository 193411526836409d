"""Collectives with a codec between the GPUs of one machine give the CPU's bits, in results and in residuals."""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np
from cuda_stand_in import runtime
from cuda_stand_in.arrays import DeviceArray, Stream
from numpy.testing import assert_array_equal
from support.cases import RANK, SIZE, Cases, comm

from pycoll import Cast, Chain, Elias, Feedback, Fp8, Identity, Int2, Int4, Int8, RandomK, Sign, TileTopK, TopK

CASES = Cases()
case = CASES.add


def noise(count: int, dtype: Any = np.float32) -> np.ndarray:
    return np.random.default_rng([RANK, count]).standard_normal(count, np.float32).astype(dtype)


def compare(codec: Any, x: np.ndarray, *, feedback: bool = True, chunks: bool = True) -> None:
    """Runs an allreduce and, with `chunks`, the other two collectives, where rank 1 owns nothing."""
    device = RANK % runtime.get("cudaGetDeviceCount", ctypes.c_int)
    runtime.call("cudaSetDevice", device)
    stream, results = Stream(), []
    counts = [0 if rank == 1 else len(x) // SIZE for rank in range(SIZE)]
    counts[0] += len(x) - sum(counts)
    for place in (np.array, lambda array: DeviceArray(array, device, stream)):
        total, parts, own = place(x), place(x), place(x[: counts[RANK]])
        residuals = [place(np.zeros(count, np.float32)) for count in (len(x), counts[RANK])]
        whole, part = (Feedback(residual=each) if feedback else None for each in residuals)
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
