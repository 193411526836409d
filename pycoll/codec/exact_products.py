"""Linear algebra that gives the same bits on every processor, with any BLAS and any number of threads.

A BLAS adds a product's terms in an order of its own. So both factors are first rounded to small whole multiples of
powers of two. Every partial sum is then exact, and the order has no effect. All else is elementwise, where IEEE 754
fixes the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from .matrices import arange, cast, is_on_host, library_of, zeros

_LEAST_UNIT = 2.0**-60  # The product of two is a normal number, so it does not matter who flushes subnormal ones.
_GRAM_BITS = 14  # With these, float64 adds up the products of 2**25 rows exactly.
# This is added to a Gram matrix's diagonal, which has at least 2**26. It shrinks a column that depends on earlier ones.
_DAMPING = 2.0**10


def exact_factor(x: Any) -> Any:
    """Rounds float32 rows, so that a @ b.T is exact for any two results with equally long rows.

    Eight bits also pass unchanged through TensorFloat-32 and bfloat16, in which a script may let torch multiply.
    """
    whole, unit = _on_grid(x, min(8, (24 - _log2(x.shape[1])) // 2))
    whole *= unit
    return whole


def orthonormal_rows(matrices: Sequence[Any]) -> list[Any]:
    """What Gram-Schmidt makes of each float32 matrix, by a Cholesky decomposition. Columns of zeros stay zero."""
    wholes = [cast(_on_grid(x, _GRAM_BITS)[0], "float64") for x in matrices]
    size = max(map(len, wholes))
    systems, diagonal = zeros(wholes[0], len(wholes), size, 2 * size, dtype="float64"), arange(wholes[0], size)
    for system, x in zip(systems, wholes, strict=True):
        system[: len(x), : len(x)] = x @ x.T
    systems[:, diagonal, diagonal] += _DAMPING
    systems[:, diagonal, size + diagonal] += 1
    # NumPy has less overhead, and unlike torch on a CPU it rounds square roots correctly.
    with np.errstate(all="ignore"):
        _eliminate(np.asarray(systems) if is_on_host(systems) else systems)
    results = []
    for system, x in zip(systems, wholes, strict=True):
        inverse, unit = _on_grid(system[: len(x), size : size + len(x)], 53 - _GRAM_BITS - _log2(len(x)))
        results.append(cast(inverse @ x * unit, "float32"))
    return results


def _eliminate(systems: Any) -> None:
    """Each is [G, I] with G = L @ L.T. Its right half becomes the inverse of L."""
    size = systems.shape[1]
    for k in range(size - 1):
        row = systems[:, k : k + 1]
        multiples = row[:, 0, k + 1 : size] / row[:, :, k]
        rest = systems[:, k + 1 :, k + 1 : size + k + 1]
        rest -= multiples[:, :, None] * row[:, :, k + 1 : size + k + 1]
    systems[:, :, size:] /= library_of(systems).sqrt(systems.diagonal(0, 1, 2))[:, :, None]


def _on_grid(x: Any, bits: int) -> tuple[Any, Any]:
    """Whole numbers up to 2**bits, and for each row the power of two that they count."""
    library = library_of(x)
    least = (library.amax(abs(x), 1)[:, None] * 2.0**-bits).clip(min=_LEAST_UNIT)
    unit = least / library.frexp(least)[0]
    whole = x / unit
    return library.round(whole, out=whole), unit


def _log2(count: int) -> int:
    """Rounded up."""
    return (count - 1).bit_length()
