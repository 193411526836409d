"""Error reset on NumPy arrays; pycoll/optim/local/error_reset.py describes the rule.

The model keeps this rank's own weights, because a compiled step cannot swap them cheaply.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from ..codec import Codec
from ..codec.feedback import Feedback
from ..comm import Communicator
from ..optim.fragments import fragment_of, start_mean


class ErrorReset:
    """shared: the weights that all ranks have been told of. It is empty until a step has left equal ones."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.step = 0
        self._work: Any = None
        self.restart([])

    def restart(self, shared: list[np.ndarray]) -> None:
        """Discards the exchange. It changes no mean of the ranks' weights, so nothing is lost to that."""
        self.wait()
        self.shared = [np.array(each, np.float32) for each in shared]
        self.correction = np.empty(0, np.float32)  # of the last fragment that was sent

    def advance(self, codec: Codec | None, weights: list[np.ndarray], corrections: list[np.ndarray]) -> None:
        """Fills in what is to be added to the weights, and sends the next fragment during the next step."""
        for each in corrections:
            each[...] = 0
        if not self.shared:
            return self.restart(weights)
        self.wait()
        for part, values in self._pairs(corrections, self.correction) if self.correction.size else ():
            part[...] = values
        self.step += 1
        pairs = zip(weights, self.shared, strict=True)
        self._sent = np.concatenate([(self._part(own) - self._part(shared)).ravel() for own, shared in pairs])
        self._mean, self.correction = self._sent.copy(), np.zeros_like(self._sent)
        self._work = start_mean(self._comm, self._mean, codec, Feedback(residual=self.correction), self.step)
        return None

    def wait(self) -> None:
        """Ends the exchange, if there is one. A rank's weights then take the mean in place of what it has sent."""
        work, self._work = self._work, None
        if work:
            work.wait()
            for part, mean in self._pairs(self.shared, self._mean):
                part += mean
            self.correction += self._mean - self._sent

    def _part(self, array: np.ndarray) -> np.ndarray:
        return fragment_of(array, self.step)

    def _pairs(self, arrays: list[np.ndarray], flat: np.ndarray) -> list[tuple[np.ndarray, np.ndarray]]:
        parts = [self._part(array) for array in arrays]
        pieces = np.split(flat, np.cumsum([part.size for part in parts])[:-1])
        return [(part, piece.reshape(part.shape)) for part, piece in zip(parts, pieces, strict=True)]
