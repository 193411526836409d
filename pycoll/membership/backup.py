"""Copies of arrays that an operation may leave half changed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ..device_arrays import lacks_storage


class Kept:
    """Of the arrays last given to keep(). Memory is used again where the next ones are like them."""

    def __init__(self) -> None:
        self._arrays: list[Any] = []
        self._copies: list[Any] = []

    def keep(self, arrays: Sequence[Any]) -> None:
        """Remembers what is in them: NumPy, torch or CuPy arrays, or what has the buffer protocol."""
        # A tensor without storage cannot be copied, and the operation refuses it.
        self._arrays = [_writable(array) for array in arrays if not lacks_storage(array)]
        copies = self._copies
        self._copies = []
        for i, array in enumerate(self._arrays):
            copy = copies[i] if i < len(copies) and _is_like(copies[i], array) else None
            if copy is None:
                copy = array.clone() if hasattr(array, "clone") else array.copy()
            else:
                _copy_into(copy, array)
            self._copies.append(copy)

    def restore(self) -> None:
        """Makes the arrays what they were."""
        for array, copy in zip(self._arrays, self._copies, strict=True):
            _copy_into(array, copy)

    def release(self) -> None:
        """Lets go of the arrays, and not of the memory."""
        self._arrays = []


def overlap(one: Any, other: Any) -> bool:
    """True if two arrays may have memory in common."""
    if one is other or lacks_storage(one) or lacks_storage(other):
        return True
    if hasattr(one, "untyped_storage") and hasattr(other, "untyped_storage"):
        return bool(one.untyped_storage().data_ptr() == other.untyped_storage().data_ptr())
    if isinstance(one, np.ndarray) and isinstance(other, np.ndarray):
        return np.may_share_memory(one, other)
    return True  # not known


def _writable(array: Any) -> Any:
    return array if hasattr(array, "dtype") else np.asarray(memoryview(array))


def _is_like(one: Any, other: Any) -> bool:
    return (
        type(one) is type(other)
        and one.dtype == other.dtype
        and one.shape == other.shape
        and getattr(one, "device", None) == getattr(other, "device", None)
    )


def _copy_into(to: Any, array: Any) -> None:
    if hasattr(to, "copy_"):
        to.detach().copy_(array)
    else:
        to[...] = array
