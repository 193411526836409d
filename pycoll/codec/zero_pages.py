"""Error-feedback residuals whose memory pages are allocated only when first written.

Most rows of an embedding never get a gradient. Encoders and these functions leave those rows' zero pages untouched.
Accepts NumPy arrays and torch tensors. No pages are skipped in small, non-contiguous or device arrays.
"""

from __future__ import annotations

import math
import mmap
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    import torch

_PAGE_BYTES = 4096
_MIN_MAPPED_BYTES = 1 << 20  # Smaller arrays are not worth a mapping of their own.


def numpy_zeros(count: int, dtype: Any = np.float32) -> np.ndarray:
    """Allocates zeros without huge pages.

    np.zeros asks for huge pages, so writing a single row would commit a whole huge page.
    """
    size = count * np.dtype(dtype).itemsize
    if size < _MIN_MAPPED_BYTES:
        return np.zeros(count, dtype)
    try:
        memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    except OSError as error:
        raise MemoryError(f"cannot allocate a residual of {size} bytes: {error.strerror}") from None
    with suppress(OSError):  # The kernel may have no huge pages.
        memory.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(memory, dtype)


def torch_zeros(shape: tuple[int, ...], dtype: torch.dtype, device: Any) -> torch.Tensor:
    """Allocates a tensor of zeros whose pages are untouched, whereas torch.zeros writes them all."""
    import torch

    size = math.prod(shape) * dtype.itemsize
    if size < _MIN_MAPPED_BYTES or not torch.empty(0, device=device).is_cpu:
        return torch.zeros(shape, dtype=dtype, device=device)
    return torch.frombuffer(numpy_zeros(size, np.uint8), dtype=dtype).view(shape)


def used_parts(array: Any) -> list[Any]:
    """Returns views that together cover all nonzero bytes of the array, omitting all-zero pages where possible."""
    if (pages := _used_pages(array)) is None:
        return [array]
    return [array.reshape(-1)[run] for run in _slices_of_pages(pages, array.itemsize)]


def clear(array: Any) -> None:
    for part in used_parts(array):
        part[...] = 0


def assign(target: Any, values: Any) -> None:
    """Copies `values` into `target`, skipping the pages in which both are zero."""
    fits = (type(target), target.dtype, target.shape) == (type(values), values.dtype, values.shape)
    before, after = (_used_pages(target), _used_pages(values)) if fits else (None, None)
    if before is None or after is None:
        target[...] = values
        return
    for run in _slices_of_pages(before | after, target.itemsize):
        target.reshape(-1)[run] = values.reshape(-1)[run]


def _used_pages(array: Any) -> np.ndarray | None:
    """Returns whether each page of the array is nonzero, or None if it is short, not contiguous or on a device."""
    if array.nbytes < _MIN_MAPPED_BYTES:
        return None
    if isinstance(array, np.ndarray):
        if not array.flags.c_contiguous:
            return None
        raw = array.reshape(-1).view(np.uint8)
    else:
        import torch

        if not (array.is_cpu and array.is_contiguous()):
            return None
        raw = array.detach().view(-1).view(torch.uint8).numpy()
    whole = len(raw) // _PAGE_BYTES * _PAGE_BYTES
    return np.append(raw[:whole].reshape(-1, _PAGE_BYTES).max(axis=1) > 0, raw[whole:].any())


def _slices_of_pages(pages: np.ndarray, itemsize: int) -> list[slice]:
    edges = np.flatnonzero(np.diff(pages, prepend=False, append=False)) * (_PAGE_BYTES // itemsize)
    return [slice(begin, end) for begin, end in edges.reshape(-1, 2).tolist()]
