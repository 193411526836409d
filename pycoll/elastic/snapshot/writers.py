"""The ranks that write a Snapshot, which follow the members of a fault-tolerant job."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from ...comm import Communicator, ContinuingCommunicator
from ...comm.continuing import recovery_of
from ...comm.internal import expects_losses, use_in_background
from ...optim.wrapper import OptimizerWrapper
from ...runtime.membership.lineage import lineage_of


class Writers:
    """`comm` is a duplicate of the job's communicator, for the background threads. Construction is collective.

    timeout: of that communicator; by default the job's.
    """

    def __init__(self, job: Any, optimizer: Any, timeout: float | None) -> None:
        self._timeout = timeout
        follows = isinstance(optimizer, OptimizerWrapper) and optimizer.goes_on
        self._optimizer = optimizer if follows and optimizer._comm.members == job.members else None
        self.lineage = lineage_of(job)
        self._continuing = _weakly(job)
        self.comm = self.duplicate(job)

    def follow(self, job: Any) -> None:
        """From now on this is the job's communicator."""
        if lineage_of(job) is not self.lineage:
            self.lineage, self._continuing = lineage_of(job), _weakly(job)

    def duplicate(self, comm: Communicator) -> Communicator:
        """Returns a successor of `self.comm` with these ranks. Collective over them."""
        own = comm.dup()
        own.timeout = comm.timeout if self._timeout is None else self._timeout
        use_in_background(own)
        return own

    @property
    def survive_losses(self) -> bool:
        return self._optimizer is not None or expects_losses(self.lineage.current or self.comm)

    def changed(self) -> Communicator | None:
        """The communicator of the ranks that have the state now, if they are other ones. Collective.

        An optimizer and the job each notice a loss in their own next operation, and all survivors alike. The state is
        divided among the optimizer's ranks, so those count.
        """
        continuing = self._continuing()
        job = recovery_of(continuing).comm if continuing else self.lineage.current
        job = job if job is not None and not job.closed else None
        own = self._optimizer._survivors((job or self.comm).members) if self._optimizer else None
        if own is not None and not own.closed:
            return own if own.members != self.comm.members else None
        # Ranks that have joined the job without a Handover need not have a Snapshot.
        return job if job is not None and set(job.members) < set(self.comm.members) else None


def _weakly(comm: Any) -> Callable[[], ContinuingCommunicator | None]:
    """A strong reference would keep a dropped communicator open."""
    return weakref.ref(comm) if isinstance(comm, ContinuingCommunicator) else lambda: None
