"""One rank's arithmetic for a bucket under PowerSGD with a budget of bits. low_rank.py does the communication.

A matrix M is transposed if needed so that it has at least as many rows as columns, and is approximated as Q.T @ P. Both
factors have `rank` rows: P (the short factor) has orthonormal rows, and Q (the long factor) has rows as long as M's
longer side. Each rank-one component thus fills codec blocks of its own, and is quantized as finely as the others,
however small it is. If components are interleaved, training ends at a much higher loss.

NumPy or torch computes four products for each matrix. csrc/kernels/low_rank.h does the rest for the whole bucket.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from .. import _core
from .matrices import cast, empty, is_on_host, library_of, matrix_in, pieces, put_product, zeros

#: The rules by which the residual is kept. docs/internals/compression.md describes both.
FIRST_RULE, LATEST_RULE = 1, 2
_SEED_MODULUS = 2**31 - 1


class Matrix(NamedTuple):
    """One matrix of a bucket, with its output and the rank of its factors.

    x and out have two dimensions. first: the index of its first element in the residual.
    guess: the start of the power iteration, from the last finish(), or None. Processes may have different guesses, and
    still get the same result.
    """

    x: Any
    out: Any
    rank: int
    first: int
    guess: Any


class _Factored:
    """A matrix with its longer side first, and the places of its factors in the bucket's arrays."""

    def __init__(self, matrix: Matrix, residual: Any, offsets: Sequence[int]) -> None:
        rows, columns = matrix.x.shape
        self.rank, self.is_turned = matrix.rank, rows < columns
        self.length, self.width = max(rows, columns), min(rows, columns)
        self._short_offset, self._long_offset, self._flags_offset = offsets
        # The matrix to factor is the gradient, or the residual once the gradient has been added to it.
        source = matrix.x if residual is None else matrix_in(residual, matrix.first, rows, columns)
        self.source, self.out = (source.T, matrix.out.T) if self.is_turned else (source, matrix.out)
        self.rows: Any = None  # If it is not None, only these rows are multiplied.

    def short_in(self, flat: Any) -> Any:
        return matrix_in(flat, self._short_offset, self.rank, self.width)

    def long_in(self, flat: Any, *, is_transposed: bool = False) -> Any:
        return matrix_in(flat, self._long_offset, self.rank, self.length, is_transposed=is_transposed)

    def find_rows(self, work: Any) -> None:
        """Records the nonzero rows if they are few, as in an embedding table. Not on a GPU, where it would block."""
        if is_on_host(work) and not self.is_turned:
            (rows,) = library_of(work).where(work[self._flags_offset : self._flags_offset + self.length])
            self.rows = rows if 2 * len(rows) < self.length else None


class FactoredBucket:
    """Computes the low-rank factors of a bucket. Call make_short(), make_long() and finish() once each, in order.

    count: the elements of the flat residual, which may be None. encoders: how many ranks encode a term of each sum.
    """

    def __init__(
        self, matrices: Sequence[Matrix], residual: Any, count: int, rule: int, bound: float, seed: int, encoders: int
    ) -> None:
        shapes = [(*matrix.x.shape, matrix.rank, matrix.first) for matrix in matrices]
        # Two ranks encode a value only once, and there a pretrained model trains better with all errors fed back.
        keeps_errors = rule == FIRST_RULE or encoders <= 2
        self._kernels = _core.LowRank(shapes, count, rule == FIRST_RULE, bound, seed % _SEED_MODULUS, keeps_errors)
        self._matrices, self._residual = matrices, residual
        self._parts = [_Factored(m, residual, at) for m, at in zip(matrices, self._kernels.offsets(), strict=True)]
        self._short_count, self._long_count, self._system_count, work_count = self._kernels.counts()
        self._work = empty(matrices[0].x, work_count)

    def make_short(self) -> Any:
        """Adds the gradients to the residual. Returns this rank's short factors, which are to be averaged in place."""
        work, pairs = self._work, list(zip(self._matrices, self._parts, strict=True))
        new = [empty(work, part.rank, part.length) if matrix.guess is None else None for matrix, part in pairs]
        self._kernels.add_gradients(work, [matrix.x for matrix in self._matrices], self._residual, new)
        self._short = zeros(work, self._short_count)
        for (matrix, part), first_guess in zip(pairs, new, strict=True):
            part.find_rows(work)
            guess, short = matrix.guess if first_guess is None else first_guess, part.short_in(self._short)
            for rows in pieces(part.source, part.rows):
                own = cast(part.source if rows is None else part.source[rows], "float32")
                put_product(short, None, guess if rows is None else guess[:, rows], own, adds=True)
        self._kernels.scale_short(work, self._short)
        return self._short

    def make_long(self) -> tuple[Any, Any, Any]:
        """Returns this rank's long factors, a zeroed array for their encoding error, and an array for their mean."""
        work = self._work
        self._bases, projectors = empty(work, self._short_count), empty(work, self._short_count)
        systems = empty(work, self._system_count, dtype="float64")
        self._kernels.orthonormalize(work, self._short, self._bases, projectors, systems)
        del self._short
        self._long, self._errors, self._means = (zeros(work, self._long_count) for _ in range(3))
        for part in self._parts:
            long, projector = part.long_in(self._long, is_transposed=True), part.short_in(projectors).T
            for rows in pieces(part.source, part.rows):
                own = cast(part.source if rows is None else part.source[rows], "float32")
                put_product(long, rows, own, projector, adds=False)
        return self._long, self._errors, self._means

    def finish(self, factor: int) -> list[Any]:
        """Writes the results, multiplied by `factor`, and updates the residual.

        Returns each matrix's starting guess for the next power iteration.
        """
        self._kernels.round_long(self._work, self._long, self._errors, self._means)
        for part in self._parts:
            part.find_rows(self._work)
            if part.rows is not None:
                part.out[...] = 0
            basis = part.short_in(self._bases)
            terms = [(part.out, self._errors, False)] + [(part.source, self._long, True)] * (self._residual is not None)
            for target, flat, adds in terms:
                long = part.long_in(flat, is_transposed=True)
                for rows in pieces(target, part.rows):
                    put_product(target, rows, long if rows is None else long[rows], basis, adds=adds)
            if factor != 1:
                part.out *= factor
        self._kernels.make_guesses(self._work, self._means, self._residual)
        return [part.long_in(self._means) for part in self._parts]
