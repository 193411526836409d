"""What it takes to finish an operation when ranks are lost in it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from ..errors import Timeout
from ..logger import log
from .confirmation import LOSSES, confirm

_ATTEMPTS = 3  # at a round that is interrupted although no rank is lost


class Continuation:
    """Of rounds in which all ranks make one result: those that survive a failure either all have it, or none goes by it
    and all repeat the round.

    For nobody goes on before all ranks have said that they have the result. If one goes on, all do.

    on_members: called with the members' numbers in the job after every change.
    """

    def __init__(self, on_members: Callable[[list[int]], object] | None = None) -> None:
        self._on_members = on_members
        self._rounds = 0  # that this rank knows to be over
        self._in_vain = 0  # attempts at the round under way

    def confirm(self, comm: Any) -> None:
        """This rank has the round's result; returns once all have theirs, on all survivors or on none. Collective."""
        confirm(comm)
        self._rounds, self._in_vain = self._rounds + 1, 0

    def recover(self, comm: Any, complete: bool) -> tuple[Any, bool]:
        """The survivors' communicator, and whether the result of the round under way holds. Collective over them.

        complete: this rank has the result. Raises Timeout if the round is interrupted again and again without a loss.
        """
        size = comm.size
        while True:
            comm = comm.shrink()
            try:
                states = comm.allgather(np.array([self._rounds, complete], np.int64)).reshape(-1, 2)
                confirm(comm)
            except LOSSES:  # one more
                continue
            # Ranks are in different rounds only if one was not heard while a confirmation was decided, and is again.
            ahead = states[:, 0].max() > self._rounds
            holds = bool(ahead or states.sum(axis=1).min() > self._rounds)
            self._rounds += holds
            self._in_vain = 0 if holds or comm.size < size else self._in_vain + 1
            if self._in_vain >= _ATTEMPTS:
                comm.close()
                raise Timeout(
                    f"continue: rank {comm.members[comm.rank]} was interrupted {_ATTEMPTS} times in one operation "
                    f"although all {size} ranks are there; wanted it to end within its timeout"
                )
            if self._in_vain and comm.rank == 0:
                log.warning("continue: an operation was interrupted although all %d ranks are there", size)
            if self._on_members:
                self._on_members(comm.members)
            return comm, holds
