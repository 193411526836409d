"""Finds the weights that are zero and unchanged on all ranks, so that masked weights stay zero. Needs no torch."""

from collections.abc import Callable
from typing import Any

import numpy as np

from ...codec import Codec, decode, encode
from ...comm import Communicator


class CommonFlags:
    """Finds the positions of a boolean array that have been True on all ranks in every exchange since restart().

    In each exchange, the ranks AND one bit for each flag that is still set. Once no flag is set, they send nothing.
    """

    def __init__(self) -> None:
        self._checks_all_flags_next = True
        self._flags: np.ndarray | None = None  # They are the same on all ranks, and None if none is left.
        self._work: Any = None

    def restart(self) -> None:
        """Makes the next exchange consider all flags again. All ranks call it between the same two exchanges."""
        self._checks_all_flags_next = True

    def post(self, comm: Communicator, find: Callable[[], np.ndarray]) -> None:
        """Starts the exchange of this rank's flags, which find() returns. Collective."""
        if self._checks_all_flags_next:
            own = find()
            self._checks_all_flags_next, self._flags = False, np.ones_like(own)
        elif self._flags is not None:
            own = find()[self._flags]
        else:
            return
        self._work = comm.allreduce(np.packbits(own), op="and", wait=False)

    def wait(self) -> np.ndarray | None:
        """Waits for the exchange that post() started, and returns the flags that all ranks have set.

        Returns None if no flag is left, or if no exchange is pending.
        """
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
        if self._checks_all_flags_next and (codec is None or _keeps_zeros(codec)):
            self._checks_all_flags_next, self._flags = False, None
        self.post(comm, find)


def _keeps_zeros(codec: Codec) -> bool:
    if codec.is_sparse or not codec.encodes_alone:  # These leave zeros out, or sum integers.
        return True
    return not np.asarray(decode(encode(np.array([0, 1, 0, 2], np.float32), codec.at(0))))[::2].any()
