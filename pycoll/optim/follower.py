"""Adapts a pycoll optimizer to changes of the job's membership."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from ..comm import Communicator, ContinuingCommunicator
from ..comm.continuing import recovery_of
from ..runtime.membership.follower import Change, Follower


@dataclass(eq=False)
class OptimizerFollower(Follower):
    """Handles membership changes for an optimizer.

    The optimizer recovers from lost ranks by itself, so it is moved to a new communicator only when ranks join.
    """

    comm: Callable[[], Communicator]  # Returns that communicator.
    move: Callable[[Communicator], object]
    barrier: Callable[[], object]  # A barrier on that communicator, with recovery.
    in_lockstep: bool = True  # All ranks recover from a loss in the same step.

    def prepare(self, change: Change) -> None:
        if change.is_join:
            self.move(change.comm)

    def survivors(self, members: Collection[int]) -> Communicator | None:
        """Removes the job's lost ranks from the optimizer, and returns the optimizer's communicator. Collective.

        Returns None unless `in_lockstep` is set, since ranks may then have different communicators.

        members: the job's current members.
        """
        if not self.in_lockstep:
            return None
        comm = self._current_comm()
        if not (comm.closed or set(comm.members) <= set(members)):
            self.barrier()
        return self._current_comm()

    def _current_comm(self) -> Communicator:
        comm = self.comm()
        return recovery_of(comm).comm if isinstance(comm, ContinuingCommunicator) else comm
