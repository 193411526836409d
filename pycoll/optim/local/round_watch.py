"""The one small all-reduce of a round, which compares options and announces resets."""

from collections.abc import Sequence
from contextlib import suppress

import torch

from ...comm import Communicator
from ...errors import Error
from ...training.state.checksums import Checksums
from ..checks.divergence import OptionWatch
from .resets import Resets


class RoundWatch(OptionWatch):
    """Appends a flag for each fragment to the comparison of options, so that resets need no round trip of their own."""

    def __init__(
        self,
        caller: str,
        comm: Communicator,
        optimizer: torch.optim.Optimizer,
        checksums: Checksums,
        resets: Sequence[Resets],
    ) -> None:
        super().__init__(caller, comm, optimizer, checksums)
        self._resets = resets

    def _own_flags(self) -> Sequence[bool]:
        return [bool(each.changed) for each in self._resets]

    def wait(self) -> None:
        """Marks the resets that are due, and finishes the comparison of options."""
        self.receive_flags()
        super().wait()

    def receive_flags(self) -> None:
        """Marks the resets that are due. Errors are left to wait(), so that a state can be saved after a failure."""
        flags, self._flags = self._flags, self._flags[:0]
        if len(flags):
            with suppress(Error):
                if self._work is not None:
                    self._work.wait()
                for resets, flag in zip(self._resets, flags, strict=True):
                    resets.is_due |= bool(flag)
