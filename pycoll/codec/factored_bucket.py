"""One rank's arithmetic for a gradient bucket under PowerSGD(bits=...). low_rank.py does the communication.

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

#: How the residual is updated: in direct calls, and by optimizers and hooks. See docs/internals/compression.md.
FIRST_RULE, LATEST_RULE = 1, 2
_SEED_MODULUS = 2**31 - 1


class Matrix(NamedTuple):
    """One matrix of a bucket, with its output and the rank of its factors.

    x, out: the gradient and the array for the result, both two-dimensional.
    first: the index of the matrix's first element in the bucket's flat residual.
    guess: the starting point of the power iteration, from the last FactoredBucket.finish(), or None. Processes may have
        different guesses, and still get the same result.
    """

    x: Any
    out: Any
    rank: int
    first: int
    guess: Any


class _FactoredMatrix:
    """A matrix, transposed if it has fewer rows than columns, and its factors' offsets in the bucket's flat arrays."""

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
        """Sets `rows` to the nonzero rows if fewer than half are nonzero, as in an embedding's gradient, else to None.

        Does nothing for a transposed matrix, or on a GPU, where the search would block the host.
        """
        if is_on_host(work) and not self.is_turned:
            (rows,) = library_of(work).where(work[self._flags_offset : self._flags_offset + self.length])
            self.rows = rows if 2 * len(rows) < self.length else None


class FactoredBucket:
    """Computes the low-rank factors of a bucket. Call make_short(), make_long() and finish() once each, in order.

    residual: the flat error-feedback residual, or None.
    count: the number of elements that the flat residual has or would have.
    rule: how the residual is updated, FIRST_RULE or LATEST_RULE.
    encoders: the number of ranks that encode a contribution to each sum.
    """

    def __init__(
        self, matrices: Sequence[Matrix], residual: Any, count: int, rule: int, bound: float, seed: int, encoders: int
    ) -> None:
        shapes = [(*matrix.x.shape, matrix.rank, matrix.first) for matrix in matrices]
        # Two ranks encode a value only once, and there a pretrained model trains better with all errors fed back.
        keeps_errors = rule == FIRST_RULE or encoders <= 2
        self._kernels = _core.LowRank(shapes, count, rule == FIRST_RULE, bound, seed % _SEED_MODULUS, keeps_errors)
        self._matrices, self._residual = matrices, residual
        self._factored_matrices = [
            _FactoredMatrix(m, residual, at) for m, at in zip(matrices, self._kernels.offsets(), strict=True)
        ]
        self._short_count, self._long_count, self._system_count, work_count = self._kernels.counts()
        self._workspace = empty(matrices[0].x, work_count)

    def make_short(self) -> Any:
        """Adds the gradients to the residual. Returns this rank's short factors, which are to be averaged in place."""
        work, pairs = self._workspace, list(zip(self._matrices, self._factored_matrices, strict=True))
        new = [empty(work, part.rank, part.length) if matrix.guess is None else None for matrix, part in pairs]
        self._kernels.add_gradients(work, [matrix.x for matrix in self._matrices], self._residual, new)
        self._short_factors = zeros(work, self._short_count)
        for (matrix, part), first_guess in zip(pairs, new, strict=True):
            part.find_rows(work)
            guess, short = matrix.guess if first_guess is None else first_guess, part.short_in(self._short_factors)
            for rows in pieces(part.source, part.rows):
                own = cast(part.source if rows is None else part.source[rows], "float32")
                put_product(short, None, guess if rows is None else guess[:, rows], own, adds=True)
        self._kernels.scale_short(work, self._short_factors)
        return self._short_factors

    def make_long(self) -> tuple[Any, Any, Any]:
        """Returns this rank's long factors, a zeroed array for their encoding error, and an array for their mean."""
        work = self._workspace
        self._bases, projectors = empty(work, self._short_count), empty(work, self._short_count)
        systems = empty(work, self._system_count, dtype="float64")
        self._kernels.orthonormalize(work, self._short_factors, self._bases, projectors, systems)
        del self._short_factors
        self._long_factors, self._errors, self._means = (zeros(work, self._long_count) for _ in range(3))
        for part in self._factored_matrices:
            long, projector = part.long_in(self._long_factors, is_transposed=True), part.short_in(projectors).T
            for rows in pieces(part.source, part.rows):
                own = cast(part.source if rows is None else part.source[rows], "float32")
                put_product(long, rows, own, projector, adds=False)
        return self._long_factors, self._errors, self._means

    def finish(self, factor: int) -> list[Any]:
        """Writes the results, multiplied by `factor`, and updates the residual.

        Returns each matrix's starting guess for the next power iteration.
        """
        self._kernels.round_long(self._workspace, self._long_factors, self._errors, self._means)
        for part in self._factored_matrices:
            part.find_rows(self._workspace)
            if part.rows is not None:
                part.out[...] = 0
            basis = part.short_in(self._bases)
            terms = [(part.out, self._errors, False)] + [(part.source, self._long_factors, True)] * (
                self._residual is not None
            )
            for target, flat, adds in terms:
                long = part.long_in(flat, is_transposed=True)
                for rows in pieces(target, part.rows):
                    put_product(target, rows, long if rows is None else long[rows], basis, adds=adds)
            if factor != 1:
                part.out *= factor
        self._kernels.make_guesses(self._workspace, self._means, self._residual)
        return [part.long_in(self._means) for part in self._factored_matrices]
