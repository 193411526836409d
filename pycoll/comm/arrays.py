"""Allocates the output array of a collective called without `out`, in the same array library as its input."""

import math
import operator
from typing import Any

import numpy as np

from ..base.device_arrays import is_on_device, new_like
from ..base.logger import counted
from ..errors import InvalidArgument
from .types import Counts


def whole_counts(what: str, counts: Counts | None) -> list[int] | None:
    """Validates per-rank element counts and returns them as a list of ints, or None if `counts` is None.

    what: the prefix of error messages, such as "allgather: counts".
    """
    if counts is None:
        return None
    whole = []
    for count in counts if np.iterable(counts) and not isinstance(counts, str) else ():
        try:
            whole.append(operator.index(count))
        except TypeError:
            whole.append(-1)
        if whole[-1] < 0:
            raise InvalidArgument(f"{what} has {count!r}, wanted whole numbers, at least 0")
    if not whole:
        raise InvalidArgument(f"{what} is {counts!r}, wanted one number for each rank")
    return whole


def all_chunks(operation: str, x: Any, counts: list[int] | None, rank: int, size: int) -> Any:
    """Allocates an output with room for every rank's chunk: `size` arrays like x, or else sum(counts) elements."""
    return _allocate_like(operation, x, size, 1, rank) if counts is None else _allocate_flat(operation, x, sum(counts))


def own_chunk(operation: str, x: Any, counts: list[int] | None, rank: int, size: int) -> Any:
    """Allocates an output for this rank's chunk of x: 1/`size` of x, or else `counts[rank]` elements."""
    if counts is None:
        return _allocate_like(operation, x, 1, size, rank)
    if rank >= len(counts):
        raise InvalidArgument(
            f"{operation}: rank {rank} got {counted(len(counts), 'count')}, wanted one for each of {size} ranks"
        )
    return _allocate_flat(operation, x, counts[rank])


def _allocate_flat(operation: str, x: Any, count: int) -> Any:
    """Allocates `count` elements with x's type and device, by torch, CuPy or else NumPy; None if x is no array."""
    if hasattr(x, "data_ptr"):
        return x.new_empty(count)
    if is_on_device(x):
        return new_like(operation, "out", x, count, str(x.dtype) if hasattr(x, "dtype") else "")
    view = _as_numpy(x)
    return None if view is None else np.empty(count, view.dtype)


def _allocate_like(operation: str, x: Any, numerator: int, denominator: int, rank: int) -> Any:
    """Allocates an array like x, with the first dimension scaled by numerator/denominator; None if x is no array."""
    shape = tuple(getattr(x, "shape", ()))
    if not shape and (hasattr(x, "data_ptr") or is_on_device(x)):  # NumPy cannot read these, or not all of them.
        shape = (1,)
    elif not shape:
        view = _as_numpy(x)
        if view is None:
            return None
        shape = (view.size,)
    count = math.prod(shape)
    if count * numerator % denominator:
        raise InvalidArgument(
            f"{operation}: rank {rank} got {count} elements, which do not divide evenly over {denominator} ranks; "
            "give counts"
        )
    if shape[0] * numerator % denominator == 0:
        shape = (shape[0] * numerator // denominator, *shape[1:])
    else:
        shape = (count * numerator // denominator,)
    new = _allocate_flat(operation, x, math.prod(shape))
    return None if new is None else new.reshape(shape)


def _as_numpy(x: Any) -> np.ndarray | None:
    """Returns a NumPy view of x, or None if x is not an array. The C++ core then raises the error for that."""
    if isinstance(x, np.ndarray):
        return x
    try:
        return np.asarray(memoryview(x))  # np.asarray(x) would read bytes as one string.
    except TypeError, BufferError, ValueError:
        if not hasattr(x, "__dlpack__"):
            return None
        return np.asarray(x) if hasattr(x, "__array__") else np.from_dlpack(x)  # from_dlpack lacks bfloat16.
