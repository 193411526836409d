"""Finds the matrices whose weights a script has masked, which low-rank factors would not keep at zero."""

from collections.abc import Sequence
from typing import NamedTuple

import torch

from .layout import is_dense, stored_shape

#: By the bytes of a weight, the share that may be zero by chance: a checkpoint in float16 has rounded some to zero,
#: and with 16 bits an update sometimes cancels one.
_STRAY_ZEROS = {4: 2.0**-16, 2: 2.0**-12}


class Zeros(NamedTuple):
    """Describes the zero weights of a matrix.

    is_mask: the zeros look like a mask, to which low-rank factors would give a gradient.
    rows: otherwise the all-zero rows, if any, such as an embedding's padding row. Factors keep those rows at zero.
    """

    number: int
    is_mask: bool = False
    rows: torch.Tensor | None = None


class ZeroWeights:
    """Finds masked weights. All ranks have the same weights, and so find the same. Each search waits for a GPU."""

    def __init__(self) -> None:
        self._found: dict[torch.Tensor, Zeros] = {}
        self._is_stale = False

    def begin_pass(self) -> None:
        self._is_stale = True

    def of(self, matrices: Sequence[torch.Tensor]) -> list[Zeros]:
        """Returns the Zeros of each matrix. The first call of a pass searches all known matrices again."""
        due = [*(self._found if self._is_stale else ()), *(each for each in matrices if each not in self._found)]
        self._is_stale = False
        for matrix, count in zip(due, _count_nonzero(due) if due else (), strict=True):
            if matrix not in self._found or self._found[matrix].number != matrix.numel() - count:
                self._found[matrix] = _classify(matrix.detach(), matrix.numel() - count)
        return [self._found[matrix] for matrix in matrices]


def _count_nonzero(matrices: Sequence[torch.Tensor]) -> list[int]:
    return torch.stack([each.detach().count_nonzero().to(matrices[0].device) for each in matrices]).tolist()


def _classify(matrix: torch.Tensor, number: int) -> Zeros:
    stray = _STRAY_ZEROS[matrix.itemsize] * matrix.numel()
    if number <= stray or number == matrix.numel():  # Among zeros alone, a mask would not show.
        return Zeros(number, number > stray)
    weights = as_stored(matrix)
    (rows,) = torch.where(~weights.any(1))
    is_mask = number - len(rows) * weights.shape[1] > stray
    return Zeros(number, is_mask, None if is_mask else rows)


def as_stored(matrix: torch.Tensor) -> torch.Tensor:
    """Returns the weights as a matrix in the order in which their gradient is stored in a bucket."""
    rows, columns = stored_shape(matrix)
    return (matrix if is_dense(matrix) else matrix.contiguous()).as_strided((rows, columns), (columns, 1))
