"""The replica check: notices weights and options, learning rates above all, that have come apart between ranks.

The adapter for Keras uses it too, so importing it needs no torch.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from ...comm import Communicator
from ...deprecated import level_of_program
from ...environment.settings import on_divergence
from ...errors import MismatchError
from ...logger import counted, named_ranks
from ...messages.agreement import agreement, all_equal, extremes_of
from ...messages.fingerprint import fingerprint

if TYPE_CHECKING:
    import torch

    from ..buckets import Named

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

    def advance(self, steps: int, named: Iterable[Named]) -> None:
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


class OptionWatch:
    """Compares the options of parameter groups over ranks, in 32 bytes that travel beside what travels anyway.

    A scheduler that follows each rank's own loss changes them on one rank alone, and no other collective would tell.

    who: the optimizer's class, for messages. checksums: of weights, which go into the same hash.
    """

    def __init__(
        self, who: str, comm: Communicator, optimizer: torch.optim.Optimizer, checksums: Checksums | None = None
    ) -> None:
        self._who, self._comm, self._optimizer, self._checksums = who, comm, optimizer, checksums
        self.rounds = 0
        self._facts: dict[str, str] = {}
        self._sums: dict[str, int] = {}
        self._extremes = self._flags = np.empty(0, np.int64)
        self._work: Any = None

    def count_round(self, own: Collection[str]) -> None:
        """For optimizers that communicate in every step: calls post() now and then."""
        self.rounds += 1
        if self.rounds % INTERVAL == 0:
            self.post(own)

    def post(self, own: Collection[str] = ()) -> None:
        """Starts to compare the options as they are now. Collective, and in order with the communicator's others.

        own: names of options that each rank may have its own of.
        """
        self.wait()
        self._flags = np.array(self._own_flags(), np.int64)
        if self._comm.size == 1:
            return
        self._facts = {
            f"{name} of parameter group {g}": _text(group[name])
            for g, group in enumerate(self._optimizer.param_groups)
            for name in self._optimizer.defaults
            if name in group and name not in own
        }
        self._sums = self._checksums.latest() if self._checksums else {}
        extremes = extremes_of((self._facts, self._sums))
        message = np.append(extremes, self._flags)
        self._extremes, self._flags = message[: len(extremes)], message[len(extremes) :]
        self._work = self._comm.allreduce(message, "max", wait=False)

    def _own_flags(self) -> Sequence[bool]:
        """What a subclass appends to the message. Afterwards, `_flags` has those that any rank has set."""
        return ()

    def move(self, comm: Communicator) -> None:
        """Compares over other ranks from now on; a comparison that failed is forgotten."""
        self._comm, self._work = comm, None

    def wait(self) -> None:
        """Ends what post() has started, if anything. Raises MismatchError on all ranks where options differ."""
        if self._work is None:
            return
        work, self._work = self._work, None
        work.wait()
        if all_equal(self._extremes):
            return
        try:
            with agreement(self._comm, self._who) as facts:
                facts.update(self._facts)
        except MismatchError as error:
            raise MismatchError(f"{error}; if that is intended, list the option in own_options") from None
        self._report_weights()

    def _report_weights(self) -> None:
        if self._checksums:
            self._checksums.report(self._comm, self._sums)


def _text(option: Any) -> str:
    """Numbers to six digits: processors differ in the last bits of a schedule's cosine."""
    import torch

    if isinstance(option, (list, tuple)):
        return f"({', '.join(map(_text, option))})"
    if isinstance(option, torch.Tensor) and option.numel() == 1:
        option = option.item()
    return f"{option:.6g}" if isinstance(option, float) else fingerprint(option)
