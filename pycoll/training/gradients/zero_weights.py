"""Finds the matrices whose weights a script has masked, which low-rank factors would not keep at zero."""

from collections.abc import Sequence
from itertools import chain, islice
from typing import NamedTuple

import torch

from ..state.host_copy import HostCopy
from .layout import is_dense, stored_shape

#: By the bytes of a weight, the share that may be zero by chance: a checkpoint in float16 has rounded some to zero,
#: and with 16 bits an update sometimes cancels one.
_STRAY_ZERO_FRACTION = {4: 2.0**-16, 2: 2.0**-12}
_EXACT_COUNT = 1 << 24  # float32 counts exactly up to this.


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

    Each pass counts the zeros again. On a GPU, once a pass has found nothing new, later passes do not wait for their
    counts. They go by those of the pass before, and clear_newly_masked() corrects the means if that was wrong.
    """

    def __init__(self) -> None:
        self._zeros_by_matrix: dict[torch.Tensor, Zeros] = {}  # They hold for a whole pass.
        self._is_stale = self._is_settled = False
        self._pending_counts: tuple[list[torch.Tensor], _Counts] | None = None
        self._changes: dict[torch.Tensor, Zeros] = {}  # The last counts have shown them.

    def begin_pass(self) -> None:
        self._is_stale = True

    def of(self, matrices: Sequence[torch.Tensor]) -> list[Zeros]:
        """Returns the Zeros of each matrix. The first call after begin_pass() rechecks all matrices seen so far."""
        if self._is_stale and self._zeros_by_matrix:
            self._recount()
        self._is_stale = False
        if new := [each for each in matrices if each not in self._zeros_by_matrix]:
            for matrix, number in zip(new, _Counts(new).zeros(), strict=True):
                self._zeros_by_matrix[matrix] = _classify_zeros(matrix, number)
            self._is_settled = False
        return [self._zeros_by_matrix[matrix] for matrix in matrices]

    def clear_newly_masked(self, matrices: Sequence[torch.Tensor], means: Sequence[torch.Tensor]) -> None:
        """Zeroes the mean gradients of masked weights that of() has not reported in this pass.

        Call it when the means are ready, and so the counts too. means: in the shapes of as_stored().
        """
        self._read_counts()
        for matrix, mean in zip(matrices, means, strict=True) if self._changes else ():
            before, now = self._zeros_by_matrix[matrix], self._changes.get(matrix)
            if now and not before.is_mask and (now.is_mask or _row_count(now) > _row_count(before)):
                mean.masked_fill_(as_stored(matrix.detach()) == 0, 0)

    def _recount(self) -> None:
        self._apply_changes()
        matrices = list(self._zeros_by_matrix)
        self._pending_counts = matrices, (counts := _Counts(matrices))
        if not (self._is_settled and counts.are_on_gpu):
            self._is_settled = True
            self._apply_changes()

    def _read_counts(self) -> None:
        if self._pending_counts:
            (matrices, counts), self._pending_counts = self._pending_counts, None
            for matrix, number in zip(matrices, counts.zeros(), strict=True):
                if number != self._zeros_by_matrix[matrix].number:
                    self._changes[matrix] = _classify_zeros(matrix, number)

    def _apply_changes(self) -> None:
        self._read_counts()
        for matrix, now in self._changes.items():
            self._is_settled &= max(now.number, self._zeros_by_matrix[matrix].number) <= _stray_zeros(matrix)
        self._zeros_by_matrix |= self._changes
        self._changes = {}


class _Counts:
    """Counts the zero weights of matrices. On a GPU, only zeros() may wait for it."""

    @torch.no_grad()
    def __init__(self, matrices: Sequence[torch.Tensor]) -> None:
        device = matrices[0].device
        self.are_on_gpu = device.type == "cuda" and all(each.device == device for each in matrices)
        if self.are_on_gpu:  # There count_nonzero() would write nine bytes for each weight.
            pieces = [
                (each,) if each.numel() <= _EXACT_COUNT else as_stored(each).view(-1).split(_EXACT_COUNT)
                for each in matrices
            ]
            nonzeros = torch._foreach_norm(list(chain.from_iterable(pieces)), 0, torch.float32)
        else:
            pieces = [(each,) for each in matrices]
            nonzeros = tuple(each.count_nonzero().to(device) for each in matrices)
        self._nonzeros = HostCopy(torch.stack(nonzeros))
        self._sizes = [(matrix.numel(), len(each)) for matrix, each in zip(matrices, pieces, strict=True)]

    def zeros(self) -> list[int]:
        """Returns each matrix's number of zeros."""
        nonzeros = iter(self._nonzeros.get().tolist())
        return [count - int(sum(islice(nonzeros, pieces))) for count, pieces in self._sizes]


def _stray_zeros(matrix: torch.Tensor) -> float:
    return _STRAY_ZERO_FRACTION[matrix.itemsize] * matrix.numel()


def _row_count(zeros: Zeros) -> int:
    return 0 if zeros.rows is None else len(zeros.rows)


def _classify_zeros(matrix: torch.Tensor, number: int) -> Zeros:
    stray = _stray_zeros(matrix)
    if number <= stray or number == matrix.numel():  # Among zeros alone, a mask would not show.
        return Zeros(number, number > stray)
    weights = as_stored(matrix.detach())
    (rows,) = torch.where(~weights.any(1))
    is_mask = number - len(rows) * weights.shape[1] > stray
    return Zeros(number, is_mask, None if is_mask else rows)


def as_stored(matrix: torch.Tensor) -> torch.Tensor:
    """Returns the weights as a matrix in the order in which their gradient is stored in a bucket."""
    rows, columns = stored_shape(matrix)
    return (matrix if is_dense(matrix) else matrix.contiguous()).as_strided((rows, columns), (columns, 1))
