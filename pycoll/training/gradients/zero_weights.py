"""Finds the matrices whose weights a script has masked, which low-rank factors would not keep at zero."""

from collections.abc import Sequence
from typing import NamedTuple

import torch

from .layout import is_dense, stored_shape

#: By the bytes of a weight, the share that may be zero by chance: a checkpoint in float16 has rounded some to zero,
#: and with 16 bits an update sometimes cancels one.
_STRAY_ZERO_FRACTION = {4: 2.0**-16, 2: 2.0**-12}


class Zeros(NamedTuple):
    """Describes the zero weights of a matrix.

    number: how many weights are zero.
    is_mask: the zeros look like a mask, as from pruning. Low-rank factors would give those weights a gradient.
    rows: if they are no mask, the all-zero rows, if any, such as an embedding's padding row. Low-rank factors keep
        those rows at zero.
    """

    number: int
    is_mask: bool = False
    rows: torch.Tensor | None = None


class ZeroWeights:
    """Finds masked weights. All ranks have the same weights, so they get the same result without communicating.

    On a GPU, each search blocks the host.
    """

    def __init__(self) -> None:
        self._zeros_by_matrix: dict[torch.Tensor, Zeros] = {}
        self._is_stale = False

    def begin_pass(self) -> None:
        self._is_stale = True

    def of(self, matrices: Sequence[torch.Tensor]) -> list[Zeros]:
        """Returns the Zeros of each matrix. The first call after begin_pass() rechecks all matrices seen so far."""
        due = [
            *(self._zeros_by_matrix if self._is_stale else ()),
            *(each for each in matrices if each not in self._zeros_by_matrix),
        ]
        self._is_stale = False
        for matrix, count in zip(due, _count_nonzero(due) if due else (), strict=True):
            if matrix not in self._zeros_by_matrix or self._zeros_by_matrix[matrix].number != matrix.numel() - count:
                self._zeros_by_matrix[matrix] = _classify_zeros(matrix.detach(), matrix.numel() - count)
        return [self._zeros_by_matrix[matrix] for matrix in matrices]


def _count_nonzero(matrices: Sequence[torch.Tensor]) -> list[int]:
    return torch.stack([each.detach().count_nonzero().to(matrices[0].device) for each in matrices]).tolist()


def _classify_zeros(matrix: torch.Tensor, number: int) -> Zeros:
    stray = _STRAY_ZERO_FRACTION[matrix.itemsize] * matrix.numel()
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
