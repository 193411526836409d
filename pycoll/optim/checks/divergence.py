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
    """Checks that all ranks have the same optimizer options, such as lr, by a background all-reduce of 32 bytes.

    A scheduler driven by each rank's own loss changes options on one rank alone, which no other collective would
    detect.

    caller: the optimizer's class name, for error messages.
    checksums: the weights' checksums, which are hashed with the options. If the ranks' hashes differ but their options
        do not, `checksums.may_differ` is set.
    """

    def __init__(
        self, caller: str, comm: Communicator, optimizer: torch.optim.Optimizer, checksums: Checksums | None = None
    ) -> None:
        self._caller, self._comm, self._optimizer, self._checksums = caller, comm, optimizer, checksums
        self.rounds = 0
        self._formatted_options: dict[str, str] = {}
        self._hash_extremes = self._flags = np.empty(0, np.int64)
        self._work: Any = None

    def count_round(self, own: Collection[str]) -> None:
        """Counts one averaging of gradients, and calls post(own) after every INTERVAL of them."""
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
        self._formatted_options = {
            f"{name} of parameter group {g}": _format_option(group[name])
            for g, group in enumerate(self._optimizer.param_groups)
            for name in self._optimizer.defaults
            if name in group and name not in own
        }
        extremes = extremes_of((self._formatted_options, self._checksums.latest() if self._checksums else {}))
        message = np.append(extremes, self._flags)
        self._hash_extremes, self._flags = message[: len(extremes)], message[len(extremes) :]
        self._work = self._comm.allreduce(message, "max", wait=False)

    def _own_flags(self) -> Sequence[bool]:
        """Returns extra flags for post() to all-reduce with the options' hash. A subclass overrides it.

        After the all-reduce, each element of `_flags` is 1 if any rank has set that flag.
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
        if all_equal(self._hash_extremes):
            return
        try:
            with agreement(self._comm, self._caller) as facts:
                facts.update(self._formatted_options)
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
