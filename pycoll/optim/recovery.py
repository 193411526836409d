"""Recovery for a data-parallel optimizer with on_failure="continue": survivors repeat the interrupted work."""

import time
from collections.abc import Callable

from ..comm import Communicator
from ..data.ledger import note_average
from ..errors import Error
from ..runtime.membership.recovery import Recovery


class StepRecovery:
    """Repeats work that a lost rank has interrupted, and records which members contributed to an average.

    on_members: called with the member numbers after every change.
    """

    def __init__(self, on_members: Callable[[list[int]], object] | None) -> None:
        self._on_members = on_members
        self._retry_loop: Recovery | None = None
        self.averaged_over: list[int] = []  # These members contributed to the last average since start().
        self._last_gradient_ns: int | None = None  # When the last gradient came that is not averaged yet.

    def start(self, comm: Communicator) -> None:
        """Enables recovery from the loss of ranks of `comm`. Before the first call, a loss raises."""
        self.averaged_over = []
        self._retry_loop = Recovery(comm, self._on_members)

    def run[Result](
        self,
        work: Callable[[], Result],
        undo: Callable[[Error], object] | None,
        regroup: Callable[[Communicator], object] | None,
    ) -> Result:
        """Runs collective work, and repeats it until it completes without losing a rank. See Recovery.run()."""
        return self._retry_loop.run(work, undo, regroup) if self._retry_loop else work()

    def note_gradient(self) -> None:
        """Records the time of the latest gradient of a backward pass."""
        self._last_gradient_ns = time.perf_counter_ns()

    def begin_average(self, comm: Communicator) -> None:
        """Records the members of `comm` as the contributors to the gradient average. Call it again for each retry."""
        self.averaged_over = comm.members

    def end_average(self, comm: Communicator) -> None:
        """Tells this rank's Batches samplers which members' samples the finished average includes."""
        note_average(comm.members[comm.rank], self.averaged_over, self._last_gradient_ns)
        self._last_gradient_ns = None
