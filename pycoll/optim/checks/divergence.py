"""Detects optimizer options, above all learning rates, and weights that have diverged between ranks."""

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np
import torch

from ...comm import Communicator
from ...errors import MismatchError
from ...runtime.messages.agreement import agreement, all_equal, extremes_of
from ...runtime.messages.fingerprint import fingerprint
from ...training.state.checksums import INTERVAL, Checksums


class OptionWatch:
    """Compares the options of parameter groups over ranks, in 32 bytes that are sent beside the regular traffic.

    A scheduler driven by each rank's own loss changes options on one rank alone, which no other collective would
    detect.

    caller: the optimizer's class, for messages. checksums: the weights' checksums, which are hashed with the options.
    If the hashes differ but the options do not, `checksums.may_differ` is set.
    """

    def __init__(
        self, caller: str, comm: Communicator, optimizer: torch.optim.Optimizer, checksums: Checksums | None = None
    ) -> None:
        self._caller, self._comm, self._optimizer, self._checksums = caller, comm, optimizer, checksums
        self.rounds = 0
        self._facts: dict[str, str] = {}
        self._extremes = self._flags = np.empty(0, np.int64)
        self._work: Any = None

    def count_round(self, own: Collection[str]) -> None:
        """Counts a round of an optimizer that communicates in every step, and calls post() every INTERVAL rounds."""
        self.rounds += 1
        if self.rounds % INTERVAL == 0:
            self.post(own)

    def post(self, own: Collection[str] = ()) -> None:
        """Starts to compare the current options between ranks. Collective; all ranks must call it at the same point.

        own: the names of options that may differ between ranks.
        """
        self.wait()
        self._flags = np.array(self._own_flags(), np.int64)
        if self._comm.size == 1:
            return
        self._facts = {
            f"{name} of parameter group {g}": _format_option(group[name])
            for g, group in enumerate(self._optimizer.param_groups)
            for name in self._optimizer.defaults
            if name in group and name not in own
        }
        extremes = extremes_of((self._facts, self._checksums.latest() if self._checksums else {}))
        message = np.append(extremes, self._flags)
        self._extremes, self._flags = message[: len(extremes)], message[len(extremes) :]
        self._work = self._comm.allreduce(message, "max", wait=False)

    def _own_flags(self) -> Sequence[bool]:
        """Returns the flags that a subclass appends to the message.

        Afterwards, `_flags` has those that any rank has set.
        """
        return ()

    def move(self, comm: Communicator) -> None:
        """Switches to the communicator `comm`, and discards a comparison that has failed."""
        self._comm, self._work = comm, None

    def wait(self) -> None:
        """Waits for the comparison that post() has started, if any.

        Raises MismatchError on all ranks where options differ.
        """
        if self._work is None:
            return
        work, self._work = self._work, None
        work.wait()
        if all_equal(self._extremes):
            return
        try:
            with agreement(self._comm, self._caller) as facts:
                facts.update(self._facts)
        except MismatchError as error:
            raise MismatchError(f"{error}; if that is intended, list the option in own_options") from None
        if self._checksums:
            self._checksums.may_differ = True


def _format_option(option: Any) -> str:
    """Formats an option, with floats to six digits: processors differ in the last bits of a schedule's cosine."""
    if isinstance(option, (list, tuple)):
        return f"({', '.join(map(_format_option, option))})"
    if isinstance(option, torch.Tensor) and option.numel() == 1:
        option = option.item()
    return f"{option:.6g}" if isinstance(option, float) else fingerprint(option)
