"""The retry loop in which survivors finish work that a lost rank has interrupted. See docs/internals/membership.md."""

from collections.abc import Callable
from typing import Any

import numpy as np

from ...base.logger import log
from ...errors import Error, Timeout
from .communicator import Communicator
from .confirmation import LOSSES, confirm

_MOST_ATTEMPTS = 3  # Work that is interrupted this often, although no rank is lost, raises Timeout.


class Recovery:
    """Runs collective work on `comm` and its successors. Survivors either all keep its result, or all repeat it.

    on_members: called with the member numbers after every change.
    """

    def __init__(self, comm: Communicator, on_members: Callable[[list[int]], object] | None = None) -> None:
        comm._await_devices()  # Else a recovery would hide that earlier operations have no result.
        comm._expect_losses()
        self.comm: Any = comm
        self._on_members = on_members
        self._completed_runs = 0  # The number of confirmed pieces of work that this rank knows to be complete.

    def run[Result](
        self,
        work: Callable[[], Result],
        undo: Callable[[Error], object] | None = None,
        regroup: Callable[[Any], object] | None = None,
        *,
        release: Callable[[], object] | None = None,
        confirmed: bool = True,
    ) -> Result:
        """Returns the result of ``work()``, which is repeated until all survivors have it. Collective.

        After the loss of a rank it calls `release`, shrinks `self.comm`, and then calls `undo` and `regroup`.

        undo: called with the error to restore what the work has changed, unless the survivors keep the result. It may
            raise.
        regroup: called with the survivors' communicator, so that the caller can switch to it. It is called again if a
            further loss interrupts it.
        release: closes the caller's other communicators, on which survivors may be waiting for this rank.
        confirmed: False skips the final confirm() barrier. A rank then returns as soon as it has the result, although
            other ranks may still be interrupted.
        """
        attempts, keeps_result, regrouping = 0, False, False
        result: Any = None
        while True:
            complete = False
            try:
                if regrouping and regroup:
                    regroup(self.comm)
                regrouping = False
                if not keeps_result:
                    result = work()
                    self.comm._await_devices()  # On a device the work is only enqueued, and may still fail.
                    if confirmed:
                        complete = True
                        confirm(self.comm)
                        self._completed_runs += 1
                return result
            except LOSSES as loss:
                if self.comm.closed:  # A run() inside this one has given up.
                    raise
                if release:
                    release()
                agreed, attempts = self.shrink(complete, attempts)
                if not regrouping:
                    keeps_result, regrouping = agreed, True
                    if undo and not keeps_result:
                        undo(loss)

    def shrink(self, complete: bool = False, attempts: int = 0) -> tuple[bool, int]:
        """Shrinks `self.comm` to the survivors, who agree whether to keep the interrupted work's result. Collective.

        complete: whether this rank has the result.
        attempts: how often the work was interrupted since a rank was last lost.

        Returns whether the survivors keep the result, and the updated `attempts`.
        """

        def compare(comm: Communicator) -> tuple[Communicator, np.ndarray]:
            gathered = comm.allgather(np.array([self._completed_runs, complete, attempts], np.int64))
            confirm(comm)
            return comm, gathered.reshape(-1, 3).T

        comm, states = repeat("continue", self.comm.shrink(), compare, LOSSES)
        # Ranks are in different rounds only if an outage has outlasted their wait in a confirmation.
        keeps_result = bool(
            states[0].max() > self._completed_runs or (states[0] + states[1]).min() > self._completed_runs
        )
        attempts = 0 if keeps_result or comm.size < self.comm.size else int(states[2].max()) + 1
        self.comm, self._completed_runs = comm, self._completed_runs + keeps_result
        _check_attempts("continue", comm, attempts)
        if attempts and comm.rank == 0:
            log.warning("continue: an operation was interrupted although all %d ranks are alive", comm.size)
        if self._on_members:
            self._on_members(comm.members)
        return keeps_result, attempts

    def follow(self, comm: Communicator) -> None:
        """Switches to `comm`, which may include new ranks, and restarts the count of completed work on all ranks."""
        if comm is not self.comm:
            self.comm, self._completed_runs = comm, 0
            if self._on_members:
                self._on_members(comm.members)


def repeat[Result](
    caller: str, comm: Communicator, work: Callable[[Any], Result], losses: tuple[type[Error], ...]
) -> Result:
    """Runs ``work(comm)`` until it succeeds, shrinking the communicator whenever it raises one of `losses`.

    Unlike Recovery.run(), it does not call confirm(), so `work` must do that itself. Returns the result of `work`.
    """
    attempts = 0
    while True:
        try:
            return work(comm)
        except losses as loss:
            log.info("%s: %s", caller, loss)
        size, comm = comm.size, comm.shrink()
        attempts = 0 if comm.size < size else attempts + 1
        _check_attempts(caller, comm, attempts)


def _check_attempts(caller: str, comm: Communicator, attempts: int) -> None:
    if attempts >= _MOST_ATTEMPTS:
        comm.close()
        raise Timeout(
            f"{caller}: rank {comm.members[comm.rank]} was interrupted {_MOST_ATTEMPTS} times in one operation "
            f"although all {comm.size} ranks are alive; wanted it to end within its timeout"
        )
