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

    The optimizer's next step waits for the rest of the copy. The copy is read piece by piece, like Pieces.
    """

    def __init__(self, tensors: Collection[torch.Tensor], optimizer: torch.optim.Optimizer) -> None:
        self._original = Pieces(tensors)
        self._memory = np.empty(self._original.bytes, np.uint8)
        self._uncopied = set(range(len(self._original)))
        self._lock = threading.Lock()
        self._handle = optimizer.register_step_pre_hook(lambda *_: self._copy_all())
        start_thread("BackgroundCopy", self._work)

    @staticmethod
    def takes(tensors: Collection[torch.Tensor]) -> bool:
        """Whether the tensors can be copied: all are contiguous, in host memory, and without a lazy conjugation or
        negation."""
        return all(each.is_cpu and each.is_contiguous() and not (each.is_conj() or each.is_neg()) for each in tensors)

    def read(self, number: int) -> np.ndarray:
        """Returns a piece as it was when the copy began."""
        piece = self._memory[number * BYTES : (number + 1) * BYTES]
        with self._lock:
            if number in self._uncopied:
                piece[:] = self._original.read(number)
                self._uncopied.remove(number)
        return piece

    def close(self) -> None:
        """Stops copying, and removes the hook from the optimizer."""
        self._handle.remove()
        with self._lock:
            self._uncopied.clear()

    def _work(self) -> None:
        with suppress(OSError):  # training and serving come first
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 19)
        self._copy_all()

    def _copy_all(self) -> None:
        for number in range(len(self._original) if self._uncopied else 0):
            self.read(number)
