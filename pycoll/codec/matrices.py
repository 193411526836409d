"""The operations on matrices that NumPy and torch spell differently. None makes a temporary of a long matrix's size."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

# Rows are processed in pieces of so many elements. A host's stay in its cache, and a GPU's save kernel launches.
_HOST_PIECE, _DEVICE_PIECE = 1 << 20, 1 << 23
_LEAST_ROWS = 256  # Products over fewer rows are slow.


def library_of(x: Any) -> Any:
    return np if isinstance(x, np.ndarray) else sys.modules["torch"]


def is_on_host(x: Any) -> bool:
    return isinstance(x, np.ndarray) or x.is_cpu


def plain_arithmetic(like: Any) -> AbstractContextManager[Any]:
    """A context without torch's autocast, and without NumPy's warnings of what is not finite."""
    if isinstance(like, np.ndarray):
        return np.errstate(all="ignore")
    context: AbstractContextManager[Any] = library_of(like).autocast(like.device.type, enabled=False)
    return context


def cast(x: Any, dtype: str) -> Any:
    """`x` itself if it has this type."""
    return x.astype(dtype, copy=False) if isinstance(x, np.ndarray) else x.to(getattr(library_of(x), dtype))


def zeros(like: Any, *shape: int, dtype: str = "float32") -> Any:
    if isinstance(like, np.ndarray):
        return np.zeros(shape, dtype)
    return like.new_zeros(shape, dtype=getattr(library_of(like), dtype))


def arange(like: Any, count: int) -> Any:
    return np.arange(count) if isinstance(like, np.ndarray) else library_of(like).arange(count, device=like.device)


def pieces(x: Any, rows: Any = None) -> Iterator[Any]:
    """Indices that together select all rows of `x`, or those of which `rows` has the numbers."""
    step = max((_HOST_PIECE if is_on_host(x) else _DEVICE_PIECE) // x.shape[1], _LEAST_ROWS)
    for begin in range(0, len(x if rows is None else rows), step):
        yield slice(begin, begin + step) if rows is None else rows[begin : begin + step]


def row_norms(x: Any) -> Any:
    if isinstance(x, np.ndarray):
        return np.sqrt(np.einsum("ij,ij->i", x, x, dtype=np.float32))
    torch = library_of(x)
    if not x.is_contiguous():  # torch's norm is slow across strides.
        return torch.cat([x[rows].square().sum(1) for rows in pieces(x)]).sqrt()
    return torch.cat([torch.linalg.vector_norm(x[rows].float(), dim=1) for rows in pieces(x)])


def clear_rows(x: Any, flags: Any) -> None:
    """flags: one for each row, or one for all. A host writes to no other row, and it does not wait for a GPU."""
    if not is_on_host(x):
        x.masked_fill_(flags.reshape(-1, 1), 0)
    elif flags.any():
        x[library_of(x).where(flags)[0] if flags.ndim else ...] = 0


def put_product(x: Any, rows: Any, a: Any, b: Any, *, adds: bool) -> None:
    """x[rows] = a @ b, or +=. x may be transposed, and have 16 bits."""
    if isinstance(x, np.ndarray):
        product = a @ b if x.flags.c_contiguous else (b.T @ a.T).T
    elif isinstance(rows, slice) and x.dtype == a.dtype:
        x[rows].addmm_(a, b, beta=int(adds))
        return
    else:
        product = a @ b if x.is_contiguous() else (b.T @ a.T).T
        product = product if adds else product.to(x.dtype)
    if adds:
        x[rows] += product
    else:
        x[rows] = product
