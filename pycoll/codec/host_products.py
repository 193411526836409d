"""The four matrix products of PowerSGD(bits=...) on a CPU, by NumPy or torch. A GPU has csrc/kernels/product.h."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from .matrices import cast, library_of, matrix_in, pieces, put_product


class MatrixLayout(NamedTuple):
    """A matrix's shape and rank, and where it begins in the residual and in the bucket's other flat arrays."""

    rows: int
    columns: int
    rank: int
    first: int
    short_offset: int
    long_offset: int
    flags_offset: int

    @property
    def length(self) -> int:
        return max(self.rows, self.columns)

    def short_in(self, flat: Any) -> Any:
        return matrix_in(flat, self.short_offset, self.rank, min(self.rows, self.columns))

    def long_in(self, flat: Any, *, is_transposed: bool = False) -> Any:
        return matrix_in(flat, self.long_offset, self.rank, self.length, is_transposed=is_transposed)

    def tall(self, array: Any, first: int = 0) -> Any:
        """Returns the matrix in a contiguous array, transposed if it has fewer rows than columns."""
        return matrix_in(array, first, self.rows, self.columns, is_transposed=self.rows < self.columns)

    def nonzero_rows(self, work: Any) -> Any:
        """Returns a tall matrix's nonzero rows if they are fewer than half, as in an embedding's gradient, or None."""
        if self.rows < self.columns:
            return None
        (rows,) = library_of(work).where(work[self.flags_offset : self.flags_offset + self.rows])
        return rows if 2 * len(rows) < self.rows else None


class HostProducts:
    """Has the multiply methods of _core.LowRank, for arrays of the host. The factors must be zero before."""

    def __init__(self, layouts: Sequence[MatrixLayout]) -> None:
        self._layouts = layouts

    def multiply_short(
        self, work: Any, gradients: Sequence[Any], residual: Any, guesses: Sequence[Any], short: Any
    ) -> None:
        for layout, gradient, guess in zip(self._layouts, gradients, guesses, strict=True):
            for rows, piece in _factored_pieces(layout, work, gradient, residual):
                put_product(layout.short_in(short), None, guess if rows is None else guess[:, rows], piece, adds=True)

    def multiply_long(self, work: Any, gradients: Sequence[Any], residual: Any, projectors: Any, long: Any) -> None:
        for layout, gradient in zip(self._layouts, gradients, strict=True):
            factor, projector = layout.long_in(long, is_transposed=True), layout.short_in(projectors).T
            for rows, piece in _factored_pieces(layout, work, gradient, residual):
                put_product(factor, rows, piece, projector, adds=False)

    def multiply_results(
        self, work: Any, outs: Sequence[Any], residual: Any, bases: Any, means: Any, corrections: Any, multiple: float
    ) -> None:
        for layout, array in zip(self._layouts, outs, strict=True):
            out, basis, nonzero = layout.tall(array), layout.short_in(bases), layout.nonzero_rows(work)
            if nonzero is not None:
                out[...] = 0
            terms = [(out, means, False)]
            if residual is not None:
                terms.append((layout.tall(residual, layout.first), corrections, True))
            for target, flat, adds in terms:
                long = layout.long_in(flat, is_transposed=True)
                for rows in pieces(target, nonzero):
                    put_product(target, rows, long if rows is None else long[rows], basis, adds=adds)
            if multiple != 1:
                out *= multiple


def _factored_pieces(layout: MatrixLayout, work: Any, gradient: Any, residual: Any) -> Iterator[tuple[Any, Any]]:
    """Yields rows, and their float32 elements, of the residual once it has the gradient, or else of the gradient."""
    source = layout.tall(gradient) if residual is None else layout.tall(residual, layout.first)
    for rows in pieces(source, layout.nonzero_rows(work)):
        yield rows, cast(source if rows is None else source[rows], "float32")
