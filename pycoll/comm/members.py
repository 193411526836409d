"""Membership changes: lost ranks are removed, and newcomers are admitted. See docs/reference/failures.md."""

from typing import Any, Self

from .. import _core
from ..base.arguments import check_number


class ChangingMembers(_core.Communicator):
    """Provides shrink, grow and rejoin, which it delegates to the communicator's Lineage."""

    _lineage: Any  # A Lineage. Its methods take a whole communicator, of which this class is a part.
    _traced_group: Any
    _successor: Any = None  # The lineage's current communicator, once this one is replaced.

    @property
    def generation(self) -> int:
        """The number of membership changes since the job started."""
        return self._lineage.generation_of(self)

    @property
    def members(self) -> list[int]:
        """Each rank's member number: the id that it keeps across membership changes.

        Log and error messages name ranks by these numbers. Ranks that join get numbers never used before.
        """
        return list(self._traced_group.members)

    @property
    def dropped_messages(self) -> int:
        """The number of messages from older generations that this rank dropped while survivors agreed on a group.

        The count restarts at each grow() that admits a process.
        """
        return self._lineage.survivors.dropped if self._lineage.survivors else 0

    @property
    def join_address(self) -> str:
        """The ``host:port`` where this rank accepts join requests.

        In a process with PYCOLL_JOIN set to this address, pycoll.init() waits for the members' next grow(). If pycoll
        generated the job's key itself, the address may begin with ``key@``: treat it as a password.
        """
        return self._lineage.open_join_server().address

    def shrink(self, timeout: float | None = None) -> Self:
        """Returns a communicator of the survivors of a failure, and closes this one. Collective over the survivors.

        ::

            try:
                comm.allreduce(x)
            except pycoll.PeerFailed:
                comm = comm.shrink()

        Ranks keep their order. A rank is removed if it is stopped, is unreachable, or has not called within `timeout`
        seconds (default: the communicator's). Arrays from `empty` keep their contents, but the new communicator treats
        them as ordinary memory. Groups split from this one are unaffected: those without a lost rank continue, and the
        others need their own shrink().

        Raises PartitionLost if this rank is in a partition too small to continue; TransportError if the ranks cannot
        form a group. docs/reference/failures.md explains which ranks continue.
        """
        seconds = self.timeout if timeout is None else check_number("shrink", "timeout", timeout, above=0)
        return self._lineage.shrink(self, seconds)

    def grow(self) -> Self:
        """Admits processes that have asked to join and returns the new communicator, or this one if there are none.
        Collective; call it at a point of your choice, such as the end of an epoch.

        Newcomers get the highest ranks. Their pycoll.init() now returns, and the members must send them any state they
        need: an optimizer that all ranks recreate on the new communicator gives them rank 0's parameters and state.
        Lost ranks are removed, as in shrink(). If newcomers fail to finish joining, the old group continues without
        them.
        """
        return self._lineage.grow(self)

    def rejoin(self, wait: bool = True) -> Self:
        """Closes this rank's communicators, and asks the members that it knew to admit it again. Not collective.

        ::

            except pycoll.PartitionLost:
                comm = comm.rejoin()

        Returns what ``pycoll.init()`` gives a newcomer: after the members' next grow(), a communicator in which this
        process has a new member number. A job with a :class:`pycoll.Handover` needs wait=False: the process is then
        alone until its new Handover joins. Optimizers and groups of the old communicator must be made again.

        Raises InvalidArgument if this rank knows no member's address (they are compared in grow()); Timeout if it is
        not admitted within the communicator's timeout. After a Timeout it may be called again.
        """
        return self._lineage.rejoin(wait)
