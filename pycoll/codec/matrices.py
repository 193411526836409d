"""Matrix operations that work on both NumPy arrays and torch tensors.

They avoid temporary arrays as large as a tall matrix.
"""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

_PIECE_ELEMENTS = 1 << 20  # Rows are processed in pieces that stay in the cache.
_MIN_ROWS = 256  # Products over fewer rows are slow.


def library_of(x: Any) -> Any:
    return np if isinstance(x, np.ndarray) else sys.modules["torch"]


def is_on_host(x: Any) -> bool:
    return isinstance(x, np.ndarray) or x.is_cpu


def plain_arithmetic(like: Any) -> AbstractContextManager[Any]:
    """Returns a context without torch's autocast, and without NumPy's warnings about NaNs and infinities."""
    if isinstance(like, np.ndarray):
        return np.errstate(all="ignore")
    context: AbstractContextManager[Any] = library_of(like).autocast(like.device.type, enabled=False)
    return context


def cast(x: Any, dtype: str) -> Any:
    """Returns `x` converted to `dtype`, without a copy if it has that type."""
    return x.astype(dtype, copy=False) if isinstance(x, np.ndarray) else x.to(getattr(library_of(x), dtype))


def zeros(like: Any, *shape: int, dtype: str = "float32") -> Any:
    if isinstance(like, np.ndarray):
        return np.zeros(shape, dtype)
    return like.new_zeros(shape, dtype=getattr(library_of(like), dtype))


def empty(like: Any, *shape: int, dtype: str = "float32") -> Any:
    if isinstance(like, np.ndarray):
        return np.empty(shape, dtype)
    return like.new_empty(shape, dtype=getattr(library_of(like), dtype))


def matrix_in(flat: Any, first: int, rows: int, columns: int, *, is_transposed: bool = False) -> Any:
    """Returns a rows x columns view of a contiguous array from element `first` on, or the transpose of that view.

    With torch, this takes a single operation.
    """
    if isinstance(flat, np.ndarray):
        matrix = flat.reshape(-1)[first : first + rows * columns].reshape(rows, columns)
        return matrix.T if is_transposed else matrix
    order = -1 if is_transposed else 1
    return flat.as_strided((rows, columns)[::order], (columns, 1)[::order], flat.storage_offset() + first)


def pieces(x: Any, rows: Any = None) -> Iterator[Any]:
    """Yields row indices that cut `x`, or only its rows listed in `rows`, into pieces that bound temporary memory.

    For a whole float32 torch tensor it yields only None, meaning all rows, since torch needs no temporary for it.
    """
    if rows is None and not isinstance(x, np.ndarray) and x.itemsize == 4:
        yield None
        return
    step = max(_PIECE_ELEMENTS // x.shape[1], _MIN_ROWS)
    for begin in range(0, len(x if rows is None else rows), step):
        yield slice(begin, begin + step) if rows is None else rows[begin : begin + step]


def put_product(x: Any, rows: Any, a: Any, b: Any, *, adds: bool) -> None:
    """Stores a @ b in x[rows], or adds it there. rows: None for all. x may be transposed, or of a 16-bit dtype."""
    if isinstance(x, np.ndarray):
        product = a @ b if x.flags.c_contiguous else (b.T @ a.T).T
    elif (rows is None or isinstance(rows, slice)) and x.dtype == a.dtype:
        (x if rows is None else x[rows]).addmm_(a, b, beta=int(adds))
        return
    else:
        product = a @ b if x.is_contiguous() else (b.T @ a.T).T
        product = product if adds or isinstance(rows, slice) else product.to(x.dtype)
    rows = ... if rows is None else rows
    if adds:
        x[rows] += product
    else:
        x[rows] = product
