"""Checksums of weights that should be bitwise equal on all ranks, and the report when they are not."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

from ...base.logger import counted, level_of_program, named_ranks
from ...comm import Communicator
from ...errors import MismatchError
from ...runtime.environment.settings import on_divergence

if TYPE_CHECKING:
    import torch

INTERVAL = 32  # Steps from one comparison of ranks to the next.


class Checksums:
    """The latest checksums of this rank. An OptionWatch compares them in the message that it sends anyway."""

    def __init__(self, who: str) -> None:
        self._who, self._mode = who, on_divergence()
        self.reset()

    def reset(self) -> None:
        """All ranks call it at the same step, so that new ones count as the others do."""
        self.is_on = self._mode != "off"
        self._steps = 1  # The checksums are then ready in the step before a comparison.
        self._names: list[str] = []
        self._sums: torch.Tensor | None = None

    def advance(self, steps: int, named: Iterable[tuple[str, torch.Tensor]]) -> None:
        """Counts steps, and takes new checksums of these tensors when they are due. Does not wait for a device."""
        self._steps += steps
        if not self.is_on or self._steps < INTERVAL:
            return
        import torch

        self._steps = 0
        sums = {name: _checksum(tensor.detach()) for name, tensor in named}
        self._names, self._sums = list(sums), torch.stack(list(sums.values())) if sums else None

    def latest(self) -> dict[str, int]:
        """By the tensors' names."""
        return {} if self._sums is None else dict(zip(self._names, self._sums.tolist(), strict=True))

    def discard(self) -> None:
        """The latest ones are known to differ for a good reason."""
        self._sums = None

    def report(self, comm: Communicator, sums: dict[str, int]) -> None:
        """Warns once, or raises MismatchError, on all ranks. Collective. sums: what this rank has sent a hash of."""
        every = comm.allgather_object(sums)
        differing = [name for name in every[0] if len({each.get(name) for each in every}) > 1]
        self.discard()
        if not differing:
            return
        values = [each.get(differing[0]) for each in every]
        usual = Counter(values).most_common(1)[0][0]  # A tie goes to the lowest rank.
        odd = named_ranks(comm.world_rank(rank) for rank, value in enumerate(values) if value != usual)
        more = f", and {counted(len(differing) - 1, 'other tensor')} too" if differing[1:] else ""
        sentence = (
            f"{self._who}: the ranks' models have diverged: '{differing[0]}' on {odd} differs from that on the other "
            f"{counted(values.count(usual), 'rank')}{more} (see docs/optimizers.md#replica-check)"
        )
        if self._mode == "raise":
            raise MismatchError(sentence)
        self.is_on = False
        warnings.warn(sentence, RuntimeWarning, level_of_program())


def _checksum(tensor: torch.Tensor) -> torch.Tensor:
    """The sum of the elements' bits as integers, with overflow. It is exact, so its order does not matter."""
    import torch

    real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    word = {2: torch.int16, 4: torch.int32, 8: torch.int64}[real.element_size()]
    return real.view(word).sum(dtype=word).long()
