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
    """Of contiguous tensors in host memory that only `optimizer` changes. Its next step waits for the rest of the copy.

    It is read as Pieces are.
    """

    def __init__(self, tensors: Collection[torch.Tensor], optimizer: torch.optim.Optimizer) -> None:
        self._original = Pieces(tensors)
        self._memory = np.empty(self._original.bytes, np.uint8)
        self._lacking = set(range(len(self._original)))
        self._lock = threading.Lock()
        self._handle = optimizer.register_step_pre_hook(lambda *_: self._copy_all())
        start_thread("BackgroundCopy", self._work)

    @staticmethod
    def takes(tensors: Collection[torch.Tensor]) -> bool:
        """Whether they lie as it needs them."""
        return all(each.is_cpu and each.is_contiguous() and not (each.is_conj() or each.is_neg()) for each in tensors)

    def read(self, number: int) -> np.ndarray:
        """A piece as it was when the copy began."""
        piece = self._memory[number * BYTES : (number + 1) * BYTES]
        with self._lock:
            if number in self._lacking:
                piece[:] = self._original.read(number)
                self._lacking.remove(number)
        return piece

    def close(self) -> None:
        """Stops copying, and lets go of the optimizer."""
        self._handle.remove()
        with self._lock:
            self._lacking.clear()

    def _work(self) -> None:
        with suppress(OSError):  # training and serving come first
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 19)
        self._copy_all()

    def _copy_all(self) -> None:
        for number in range(len(self._original) if self._lacking else 0):
            self.read(number)
