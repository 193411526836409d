"""A copy of parameters and optimizer state that is made while the next forward and backward passes run."""

import os
import threading
from collections.abc import Collection
from contextlib import suppress

import numpy as np
import torch

from ...base.threads import start_thread
from .pieces import BYTES, Pieces


class BackgroundCopy:
    """A copy of contiguous host tensors that only `optimizer` changes, made by a background thread.

    The optimizer's next step waits for the rest of the copy. read() returns the copy in pieces of 1 MiB, like Pieces.
    """

    def __init__(self, tensors: Collection[torch.Tensor], optimizer: torch.optim.Optimizer) -> None:
        self._live_pieces = Pieces(tensors)
        self._memory = np.empty(self._live_pieces.bytes, np.uint8)
        self._uncopied_pieces = set(range(len(self._live_pieces)))
        self._lock = threading.Lock()
        self._step_hook = optimizer.register_step_pre_hook(lambda *_: self._copy_all())
        start_thread("BackgroundCopy", self._copy_at_low_priority)

    @staticmethod
    def takes(tensors: Collection[torch.Tensor]) -> bool:
        """Whether the tensors can be copied: all are contiguous, in host memory, and without a lazy conjugation or
        negation."""
        return all(each.is_cpu and each.is_contiguous() and not (each.is_conj() or each.is_neg()) for each in tensors)

    def read(self, number: int) -> np.ndarray:
        """Returns the 1 MiB piece `number` as it was when the copy began. Copies it first if needed."""
        piece = self._memory[number * BYTES : (number + 1) * BYTES]
        with self._lock:
            if number in self._uncopied_pieces:
                piece[:] = self._live_pieces.read(number)
                self._uncopied_pieces.remove(number)
        return piece

    def close(self) -> None:
        """Stops copying, and removes the hook from the optimizer."""
        self._step_hook.remove()
        with self._lock:
            self._uncopied_pieces.clear()

    def _copy_at_low_priority(self) -> None:
        with suppress(OSError):  # training and serving come first
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 19)
        self._copy_all()

    def _copy_all(self) -> None:
        for number in range(len(self._live_pieces) if self._uncopied_pieces else 0):
            self.read(number)
