"""Calls of the Python API that no peer has in this form. bench/run.py ordinary times the others."""

from collections.abc import Iterator
from functools import partial

import numpy as np

from pycoll import Communicator
from sweep.features import Act, feature, require

ELEMENTS, ARRAYS, LENGTH = (3_000, 700_000, 7_000_000), (7, 700, 7_000), 300


def encoded(codec: str, error: float, comm: Communicator, size: int) -> Iterator[tuple[Act, Act]]:
    """error: the share of the sum's norm that the codec may lose."""
    x = np.random.default_rng(comm.rank).standard_t(3, size).astype(np.float32)
    got, exact = np.empty_like(x), np.empty_like(x)
    yield partial(comm.allreduce, x, out=got, codec=codec), partial(comm.allreduce, x, out=exact)
    require(np.linalg.norm(got - exact) < error * np.linalg.norm(exact), f"the sum with {codec}")


def listed(comm: Communicator, size: int) -> Iterator[tuple[Act, Act]]:
    arrays = [np.full(LENGTH, comm.rank, np.float32) for _ in range(size)]

    def by_hand() -> None:
        for array, part in zip(arrays, comm.allreduce(np.concatenate(arrays), "max").reshape(size, -1), strict=True):
            array[:] = part

    comm.allreduce(arrays, "max")
    require(all((array == comm.size - 1).all() for array in arrays), "the maximum of a list")
    yield partial(comm.allreduce, arrays, "max"), by_hand


def queued(comm: Communicator, size: int) -> Iterator[tuple[Act, Act]]:
    arrays = [np.full(LENGTH, comm.rank, np.float32) for _ in range(size)]

    def at_once() -> None:
        for work in [comm.allreduce(array, "max", wait=False) for array in arrays]:
            work.wait()

    at_once()
    require(all((array == comm.size - 1).all() for array in arrays), "a queued maximum")
    yield at_once, lambda: [comm.allreduce(array, "max") for array in arrays]


FEATURES = [
    *(
        feature(f"all-reduce with `{codec}`", "without a codec", "elements", ELEMENTS, partial(encoded, codec, error))
        for codec, error in (("int8", 0.05), ("elias:2", 0.5), ("topk:0.01", 0.95))
    ),
    feature("all-reduce of a list", "concatenated by hand", "arrays", ARRAYS, listed),
    feature("all-reduces with `wait=False`", "the same in turn", "calls", ARRAYS, queued),
]
