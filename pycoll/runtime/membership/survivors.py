"""The channel on which the survivors of a failure agree on the next group. See docs/internals/membership.md."""

import time

from ... import _core
from ..bootstrap.rendezvous import Rendezvous
from ..environment.patience import patience_of
from .communicator import Communicator


class Survivors(Rendezvous):
    """The channel on which ranks agree who has survived a failure. It is reused for later failures.

    It takes over the transport of `comm`, the first group that failed, and goes on addressing ranks by their rank in
    `comm`.

    optional: ranks that need no agreement may leave instead of taking part, and agree() raises Timeout if too few
        remain.
    """

    def __init__(self, comm: Communicator, *, optional: bool = False) -> None:
        self._member_numbers = comm.members
        self._own_rank = comm.rank
        patience = patience_of(comm._settings, comm.transport)
        comm._set_patience(*patience)  # A rank that shrinks wants to continue, even if the job did not expect losses.
        self._healing_timeout = comm.timeout if patience.needs_quorum else 0.0  # for a partition to heal
        self._is_agreement_optional = optional
        self._membership = _core.Membership(comm._hand_over())
        self._members, self._deadline = self._membership.members, 0.0

    @property
    def generation(self) -> int:
        """The number of times that the members have changed."""
        return self._membership.generation

    @property
    def has_strays(self) -> bool:
        """Whether some excluded ranks may still be alive, and unaware that they were excluded."""
        return self._membership.has_strays

    @property
    def dropped(self) -> int:
        """The number of messages about older generations that came too late."""
        return self._membership.dropped

    def agree(self, deadline: float) -> None:
        """Agrees with the other ranks on who has survived. This object is then a Rendezvous of those ranks.

        deadline: a time.monotonic() value.
        """
        self._deadline = deadline
        self._membership.agree(max(deadline - time.monotonic(), 0), self._healing_timeout, self._is_agreement_optional)
        self._members = self._membership.members  # Each use of that makes a new list.
        self.rank, self.size = self._members.index(self._own_rank), len(self._members)

    def allgather(self, mine: bytes) -> list[bytes]:
        return self._membership.allgather(mine, max(self._deadline - time.monotonic(), 0))

    def world_rank(self, rank: int) -> int:
        return self._member_numbers[self._members[rank]]

    def leave(self) -> None:
        """Leaves the channel, so that the others stop waiting for this rank."""
        self._membership.leave()
