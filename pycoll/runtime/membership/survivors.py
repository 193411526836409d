"""The survivors of a failure, while they form the next group. See docs/internals/membership.md."""

import time

from ... import _core
from ..bootstrap.rendezvous import Rendezvous
from ..environment.patience import patience_of
from .communicator import Communicator


class Survivors(Rendezvous):
    """The channel over which the survivors of successive groups agree on the next group.

    It uses the transport of the first of these groups, and its ranks keep the numbers that they had there.

    optional: ranks that have no need of an agreement leave the group instead. agree() raises Timeout if too few stay.
    """

    def __init__(self, comm: Communicator, *, optional: bool = False) -> None:
        self._member_numbers = comm.members
        self._own_rank = comm.rank
        patience = patience_of(comm._settings, comm.transport)
        comm._set_patience(*patience)  # Whoever shrinks wants to go on, whatever the group was made for.
        self._healing_timeout = comm.timeout if patience.needs_quorum else 0.0  # for a partition to heal
        self._optional = optional
        self._membership = _core.Membership(comm._hand_over())
        self._members, self._deadline = self._membership.members, 0.0

    @property
    def generation(self) -> int:
        """The number of times that the members have changed."""
        return self._membership.generation

    @property
    def has_strays(self) -> bool:
        """Whether ranks that were left out may live, and not know yet that they were."""
        return self._membership.has_strays

    @property
    def dropped(self) -> int:
        """The number of messages about older generations that came too late."""
        return self._membership.dropped

    def agree(self, deadline: float) -> None:
        """Agrees on the survivors, whose rendezvous this object then is. deadline: a time.monotonic()."""
        self._deadline = deadline
        self._membership.agree(max(deadline - time.monotonic(), 0), self._healing_timeout, self._optional)
        self._members = self._membership.members  # Each use of that makes a new list.
        self.rank, self.size = self._members.index(self._own_rank), len(self._members)

    def allgather(self, mine: bytes) -> list[bytes]:
        return self._membership.allgather(mine, max(self._deadline - time.monotonic(), 0))

    def world_rank(self, rank: int) -> int:
        return self._member_numbers[self._members[rank]]

    def leave(self) -> None:
        """Leaves the channel, so that the others stop waiting for this rank."""
        self._membership.leave()
