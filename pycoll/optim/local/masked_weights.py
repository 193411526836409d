"""Keeps masked weights at zero under a codec that has no code for zero, such as Sign or Int2. It needs no torch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from ...codec import Codec, decode, encode
from ...comm import Communicator


class MaskedWeights:
    """Finds the weights of one flat array that are zero, and that no rank has changed.

    Beside an exchange, the ranks combine one bit for each weight that has been so in all exchanges since restart(). A
    model without any therefore pays only once, and with another codec nothing is sent.
    """

    def __init__(self) -> None:
        self._is_first = True
        self._masked: np.ndarray | None = None  # It is the same on all ranks, and None if no weight is left.
        self._work: Any = None

    def restart(self) -> None:
        """The next exchange considers all weights again. All ranks call it between the same two exchanges."""
        self._is_first = True

    def start(self, comm: Communicator, codec: Codec | None, find: Callable[[], np.ndarray]) -> None:
        """find: tells for each weight whether it is zero, and unchanged on this rank. Collective."""
        if self._is_first:
            own = find() if codec and not _keeps_zeros(codec) else None
            self._is_first, self._masked = False, None if own is None else np.ones_like(own)
        else:
            own = None if self._masked is None else find()[self._masked]
        if own is not None:
            self._work = comm.allreduce(np.packbits(own), op="and", wait=False)

    def wait(self) -> np.ndarray | None:
        """Returns, once after each start(), where the mean and the residual must be cleared; None if nowhere."""
        work, self._work = self._work, None
        if work is None or self._masked is None:
            return None
        bits = np.unpackbits(work.result(), count=np.count_nonzero(self._masked))
        self._masked[self._masked] = bits
        if not bits.any():
            self._masked = None
        return self._masked


def _keeps_zeros(codec: Codec) -> bool:
    if codec.is_sparse or not codec.encodes_alone:  # These leave zeros out, or sum integers.
        return True
    return not np.asarray(decode(encode(np.array([0, 1, 0, 2], np.float32), codec.at(0))))[::2].any()
