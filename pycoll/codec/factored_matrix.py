"""One rank's arithmetic for one matrix under PowerSGD with a budget of bits. low_rank.py does the communication.

The matrix M is turned so that its rows are the longer side, and is approximated as Q.T @ P. Both factors have `rank`
rows: P's are short and orthonormal, and Q's are long. Each direction thus fills a codec's blocks of its own, and is
rounded as finely as the others, however small it is. Interleaved directions end at a much higher loss.
"""

from __future__ import annotations

import math
from typing import Any

from .exact_products import exact_factor
from .matrices import (
    arange,
    cast,
    clear_rows,
    is_on_host,
    library_of,
    pieces,
    put_product,
    row_norms,
    zeros,
)

_SKETCH_WEIGHT = 0.125
_TINY = 1e-30  # It stands in for a norm of zero.
_PRIME = 2**31 - 1


class FactoredMatrix:
    """Its methods are called once each, in their order. All arrays have two dimensions; residual may be None."""

    def __init__(self, x: Any, out: Any, residual: Any, rank: int, seed: int) -> None:
        self._is_turned, self._seed, self._library = x.shape[0] < x.shape[1], seed, library_of(x)
        self._x, self._out, self._residual = x, out, residual
        self.short_shape, self.long_shape = (rank, min(x.shape)), (rank, max(x.shape))

    def add_residual(self, bound: float) -> Any:
        """Applies the residual's bound, and finds the rows that are not zero. Returns the long factor's rough scale."""
        norms = row_norms(self._x)
        if self._residual is not None:
            kept = row_norms(self._residual)
            if bound:
                is_valid = ((kept * kept).sum() <= bound**2 * (norms * norms).sum()) & (norms != 0)
                clear_rows(self._residual, ~is_valid & (kept != 0))
            else:
                norms += kept
        self._is_used = norms != 0
        # An embedding has few such rows, and the others are then skipped. Counting them would wait for a GPU.
        is_sparse = is_on_host(norms) and not self._is_turned and 2 * self._is_used.sum() < len(norms)
        self._rows = self._library.where(self._is_used)[0] if is_sparse else None
        if self._is_turned:
            self._x, self._out, self._residual = (x if x is None else x.T for x in (self._x, self._out, self._residual))
        return self._library.sqrt((norms * norms).sum() / math.prod(self.long_shape))

    def make_short(self, short: Any, guess: Any) -> None:
        """Adds this rank's term to `short`, which is zero. guess: what finish() has left in `mean` before, or None."""
        if guess is None:
            self._add_sketch(guess := zeros(short, *self.long_shape))
        for rows in pieces(self._x, self._rows):
            if self._residual is not None:
                self._residual[rows] += self._x[rows]
            short += guess[:, rows] @ self._meant(rows)
        # Only their span matters. A codec's block may hold rows of several matrices, so all get the same size.
        short /= self._library.amax(abs(short), 1)[:, None].clip(min=_TINY)
        short *= math.sqrt(short.shape[1]) / row_norms(short)[:, None].clip(min=1)

    def make_long(self, long: Any, basis: Any, scale: Any) -> None:
        """Writes this rank's term to `long`, which is zero. basis: P. scale: a power of two that multiplies Q."""
        self._basis, self._scale = exact_factor(basis.T).T, scale
        scaled = self._basis.T * scale
        for rows in pieces(self._x, self._rows):
            put_product(long.T, rows, self._meant(rows), scaled, adds=False)

    def finish(self, sent: Any, mean: Any, factor: int) -> None:
        """Writes the result times `factor`, and the residual. `mean` becomes the next guess.

        sent: this rank's Q as it has entered the mean.
        """
        rows_of_ranks, negated = None, self._basis / -self._scale
        if self._rows is not None:
            self._out[...] = 0
            rows_of_ranks = self._library.where(self._is_used | (row_norms(mean.T) + row_norms(sent.T) != 0))[0]
        for rows in pieces(self._x, rows_of_ranks):
            if self._residual is not None:
                put_product(self._residual, rows, sent.T[rows], negated, adds=True)
            # No residual takes the small error of this rounding, or one rank's outlier would stay in those of all.
            put_product(self._out, rows, exact_factor(mean.T[rows] / self._scale), self._basis, adds=False)
        if factor != 1:
            self._out *= factor
        norms = row_norms(mean)
        mean /= norms[:, None].clip(min=_TINY)
        has_overflowed = ~self._library.isfinite(norms.sum() + self._basis.sum())
        for each in (mean,) if self._residual is None else (mean, self._residual):
            clear_rows(each, has_overflowed)
        self._add_sketch(mean)

    def _meant(self, rows: Any) -> Any:
        """These rows of the gradient plus the residual."""
        return cast((self._x if self._residual is None else self._residual)[rows], "float32")

    def _add_sketch(self, guess: Any) -> None:
        """Adds a random sign for each row of M, so that rows and directions that had no gradient can be found."""
        rank, count = self.long_shape
        rows = arange(guess, count)
        mixed = (rows * 1_103_515_245 + (self._seed + 12_345) % _PRIME) % _PRIME
        signs = cast(mixed * mixed % _PRIME % 2 * 2 - 1, "float32")
        guess[rows % rank, rows] += signs * (_SKETCH_WEIGHT * math.sqrt(rank / count))
