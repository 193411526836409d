"""The one small all-reduce of a round, which compares options and announces resets."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

import numpy as np
import torch

from ...comm import Communicator
from ...errors import Error
from ...messages.agreement import extremes_of
from ..option_watch import OptionWatch, _text
from .resets import Resets


class RoundWatch(OptionWatch):
    """Appends a flag for each fragment to the comparison of options, so that resets need no round trip of their own."""

    def __init__(
        self, who: str, comm: Communicator, optimizer: torch.optim.Optimizer, resets: Sequence[Resets]
    ) -> None:
        super().__init__(who, comm, optimizer)
        self._resets = resets
        self._flags: np.ndarray | None = None

    def post(self, own: Collection[str] = ()) -> None:
        """Starts the all-reduce. Collective."""
        self.wait()
        self._facts = {
            f"{name} of parameter group {g}": _text(group[name])
            for g, group in enumerate(self._optimizer.param_groups)
            for name in self._optimizer.defaults
            if name in group and name not in own
        }
        extremes = extremes_of(self._facts)
        message = np.append(extremes, np.array([bool(each.changed) for each in self._resets], np.int64))
        self._extremes, self._flags = np.split(message, [len(extremes)])
        if self._comm.size > 1:
            self._work = self._comm.allreduce(message, "max", wait=False)

    def wait(self) -> None:
        """Also marks the resets that are due."""
        self.receive_flags()
        super().wait()

    def receive_flags(self) -> None:
        """Marks the resets that are due. Errors are left to wait(), so that a state can be saved after a failure."""
        flags, self._flags = self._flags, None
        if flags is not None:
            with suppress(Error):
                if self._work is not None:
                    self._work.wait()
                for resets, flag in zip(self._resets, flags, strict=True):
                    resets.is_due |= bool(flag)
