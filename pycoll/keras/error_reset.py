"""Error reset for Keras, on NumPy arrays: each rank steps its own optimizer, and sends compressed weight changes.

pycoll/optim/local/error_reset.py describes the method. Here the model always holds this rank's own weights, because a
compiled step cannot cheaply swap them with the weights that all ranks share.
"""

from typing import Any

import numpy as np

from ..codec import Codec
from ..codec.feedback import Feedback
from ..comm import Communicator
from ..training.gradients.fragments import FRAGMENTS, HostMean, fragment_of, start_mean
from ..training.gradients.masked_weights import MaskedWeights


class ErrorReset:
    """Averages the ranks' weight changes, for one fragment (a slice of each weight's rows) per step.

    shared: the reference weights, equal on all ranks, against which changes are measured. It is empty until a step has
        left all ranks with equal weights.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm, self._host_mean = comm, HostMean()
        self.step = 0
        self._work: Any = None
        self.restart([])

    def restart(self, shared: list[np.ndarray]) -> None:
        """Makes `shared` the reference weights, and discards the result of any pending exchange.

        Applying that result would not have changed the mean of the ranks' weights.
        """
        self.wait()
        self.shared = [np.array(each, np.float32) for each in shared]
        self.correction = np.empty(0, np.float32)  # of the last fragment that was sent
        self._masked_weights = [MaskedWeights() for _ in range(FRAGMENTS)]

    def advance(self, codec: Codec | None, weights: list[np.ndarray], corrections: list[np.ndarray]) -> None:
        """Fills `corrections` with what to add to the weights, and starts sending the next fragment."""
        for each in corrections:
            each[...] = 0
        if not self.shared:
            return self.restart(weights)
        self.wait()
        self._host_mean.connect(self._comm)
        self.step += 1
        shared = np.concatenate([fragment_of(each, self.step).ravel() for each in self.shared])
        changes = np.concatenate([fragment_of(each, self.step).ravel() for each in weights]) - shared
        due, self._mean_changes, self.correction = self.correction, changes.copy(), np.zeros_like(changes)
        self._masked_weights[self.step % FRAGMENTS].start(self._comm, codec, lambda: (shared == 0) & (changes == 0))
        self._work = start_mean(self._comm, self._mean_changes, codec, Feedback(residual=self.correction), self.step)
        self._sent_changes = changes
        if self._host_mean.has_neighbours:
            # wait() must not need the host's other ranks, since one rank may save alone. So all take the host's mean
            # change now. Their next corrections then differ only by their parts of the host's error, and can be
            # averaged too.
            both = np.concatenate([due, changes])
            due, self._sent_changes = np.split(self._host_mean.of(both, out=np.empty_like(both)), [due.size])
            for part, values in _pair_with_fragments(corrections, self._sent_changes - changes, self.step):
                part[...] = values
        for part, values in _pair_with_fragments(corrections, due, self.step - 1) if due.size else ():
            part[...] = values
        return None

    def wait(self) -> None:
        """Waits for the pending exchange, if any, and adds the mean change to the shared weights.

        The next correction of this rank's weights then replaces the change that the rank sent with that mean.
        """
        work, self._work = self._work, None
        if work:
            work.wait()
            if (masked := self._masked_weights[self.step % FRAGMENTS].wait()) is not None:
                self._mean_changes[masked] = self.correction[masked] = 0
            for part, mean in _pair_with_fragments(self.shared, self._mean_changes, self.step):
                part += mean
            self.correction += self._mean_changes - self._sent_changes

    def close(self) -> None:
        """Closes the intra-host communicator after an error, so that no other rank on this host waits for this one."""
        self._host_mean.close()


def _pair_with_fragments(arrays: list[np.ndarray], flat: np.ndarray, step: int) -> list[tuple[np.ndarray, np.ndarray]]:
    parts = [fragment_of(array, step) for array in arrays]
    pieces = np.split(flat, np.cumsum([part.size for part in parts])[:-1])
    return [(part, piece.reshape(part.shape)) for part, piece in zip(parts, pieces, strict=True)]
