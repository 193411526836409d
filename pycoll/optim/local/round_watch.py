"""The small all-reduce, once per synchronization, that compares optimizer options and reports edited parameters."""

from collections.abc import Sequence
from contextlib import suppress

import torch

from ...comm import Communicator
from ...errors import Error
from ...training.state.checksums import Checksums
from ..checks.divergence import OptionWatch
from .resets import Resets


class RoundWatch(OptionWatch):
    """An OptionWatch that also tells all ranks in which fragments some rank has replaced or frozen parameters.

    It appends one flag per fragment to the comparison of options, which saves a round trip.
    """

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
        """Calls receive_flags(), and finishes the comparison of optimizer options."""
        self.receive_flags()
        super().wait()

    def receive_flags(self) -> None:
        """Waits for the all-reduce, and sets Resets.is_due for each fragment that any rank has flagged.

        Errors are left for wait() to raise, so that a checkpoint can be saved after a failure.
        """
        flags, self._flags = self._flags, self._flags[:0]
        if len(flags):
            with suppress(Error):
                if self._work is not None:
                    self._work.wait()
                for resets, flag in zip(self._resets, flags, strict=True):
                    resets.is_due |= bool(flag)
