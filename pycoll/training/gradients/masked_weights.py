"""Lets ranks agree on the zeros that none of them changes, so that masked weights stay zero. It needs no torch."""

from collections.abc import Callable
from typing import Any

import numpy as np

from ...codec import Codec, decode, encode
from ...comm import Communicator


class CommonFlags:
    """Finds the flags that all ranks have set in every exchange since restart().

    In each exchange, the ranks AND one bit for each flag that is still set. Once no flag is set, they send nothing.
    """

    def __init__(self) -> None:
        self._is_first = True
        self._flags: np.ndarray | None = None  # They are the same on all ranks, and None if none is left.
        self._work: Any = None

    def restart(self) -> None:
        """Makes the next exchange consider all flags again. All ranks call it between the same two exchanges."""
        self._is_first = True

    def post(self, comm: Communicator, find: Callable[[], np.ndarray]) -> None:
        """Starts the exchange of this rank's flags, which find() returns. Collective."""
        if self._is_first:
            own = find()
            self._is_first, self._flags = False, np.ones_like(own)
        elif self._flags is not None:
            own = find()[self._flags]
        else:
            return
        self._work = comm.allreduce(np.packbits(own), op="and", wait=False)

    def wait(self) -> np.ndarray | None:
        """Returns the common flags, once after each post(); None if there are none."""
        work, self._work = self._work, None
        if work is None or self._flags is None:
            return None
        bits = np.unpackbits(work.result(), count=np.count_nonzero(self._flags))
        self._flags[self._flags] = bits
        if not bits.any():
            self._flags = None
        return self._flags


class MaskedWeights(CommonFlags):
    """Finds the weights that are zero and unchanged on all ranks, for codecs that cannot encode zero, such as Sign.

    The mean and the residual must be cleared at these weights.
    """

    def start(self, comm: Communicator, codec: Codec | None, find: Callable[[], np.ndarray]) -> None:
        """Starts the exchange of flags, unless the codec preserves zeros. Collective.

        find: returns for each weight whether it is zero, and unchanged on this rank.
        """
        if self._is_first and (codec is None or _keeps_zeros(codec)):
            self._is_first, self._flags = False, None
        self.post(comm, find)


def _keeps_zeros(codec: Codec) -> bool:
    if codec.is_sparse or not codec.encodes_alone:  # These leave zeros out, or sum integers.
        return True
    return not np.asarray(decode(encode(np.array([0, 1, 0, 2], np.float32), codec.at(0))))[::2].any()
