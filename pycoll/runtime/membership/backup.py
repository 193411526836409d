"""Backups of arrays that a failed collective may leave partly overwritten."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from ..._core import Backup
from ...base.device_arrays import lacks_storage, torch_of
from ...errors import InvalidArgument


class ArrayBackups:
    """Backup copies of the arrays last given to keep(). Host buffers are reused if the next arrays match them.

    Arrays of a CUDA device are copied and restored in the order of their current streams.
    """

    def __init__(self) -> None:
        self._arrays: list[Any] = []
        self._copies: list[Any] = []
        self._other_library_backups: list[Backup] = []

    def keep(self, arrays: Sequence[Any], timeout: float = 300.0) -> None:
        """Copies the arrays' contents. timeout: for copying a device array that has no stream."""
        # A tensor without storage cannot be copied, and the operation refuses it.
        self._arrays = [
            _as_array(array) for array in arrays if not _is_from_other_library(array) and not lacks_storage(array)
        ]
        copies = self._copies
        self._copies = []
        for i, array in enumerate(self._arrays):
            copy = copies[i] if i < len(copies) and _has_same_type_and_shape(copies[i], array) else None
            if copy is None:
                copy = array.clone() if hasattr(array, "clone") else array.copy()
            else:
                _copy_into(copy, array)
            self._copies.append(copy)
        self._other_library_backups = []
        for array in filter(_is_from_other_library, arrays):
            with suppress(InvalidArgument):  # What cannot be written cannot change either.
                self._other_library_backups.append(Backup(array, timeout))

    def restore(self) -> None:
        """Writes the saved contents back into the arrays."""
        for array, copy in zip(self._arrays, self._copies, strict=False):  # There may be copies of released arrays.
            _copy_into(array, copy)
        for backup in self._other_library_backups:
            backup.restore()

    def release(self) -> None:
        """Forgets the arrays, and frees the CUDA copies, since the next keep() may run on other streams."""
        self._arrays, self._other_library_backups = [], []
        self._copies = [copy for copy in self._copies if not getattr(copy, "is_cuda", False)]


def overlap(one: Any, other: Any) -> bool:
    """True if two arrays may have memory in common."""
    if one is other or lacks_storage(one) or lacks_storage(other):
        return True
    if hasattr(one, "untyped_storage") and hasattr(other, "untyped_storage"):
        return bool(one.untyped_storage().data_ptr() == other.untyped_storage().data_ptr())
    if isinstance(one, np.ndarray) and isinstance(other, np.ndarray):
        return np.may_share_memory(one, other)
    return True  # Overlap cannot be ruled out.


def _is_from_other_library(array: Any) -> bool:
    """Whether an array is from a library other than NumPy and torch. Those have no common way to copy."""
    if isinstance(array, np.ndarray) or torch_of(array):
        return False
    return hasattr(array, "__cuda_array_interface__") or hasattr(array, "__dlpack__")


def _as_array(array: Any) -> Any:
    return array if hasattr(array, "dtype") else np.asarray(memoryview(array))


def _has_same_type_and_shape(one: Any, other: Any) -> bool:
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
