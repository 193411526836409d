"""A fault-tolerant barrier: if a rank is lost during it, either all survivors pass it or none does.

It has two phases. After the first, a rank knows that all ranks have arrived; after the second, that all ranks know
this. Ranks that are interrupted in either phase ask each other whether any of them has passed the first. They do so on
a spare communicator, a duplicate kept for this purpose. Ranks that were not interrupted close their spare before they
wait for survivors, so they need not answer. docs/internals/membership.md explains why this is correct.
"""

import time
import weakref
from contextlib import suppress

import numpy as np

from ...errors import PartitionLost, PeerFailed, Timeout
from .communicator import Communicator
from .survivors import Survivors

LOSSES = (PeerFailed, Timeout)


class _SpareCommunicator:
    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.known = 0  # how many confirmations since its creation this rank knows that all ranks have reached


#: The spares of communicators that are in no confirmation. A spare belongs to the thread that takes it out.
_spares: weakref.WeakKeyDictionary[Communicator, _SpareCommunicator] = weakref.WeakKeyDictionary()
_give_up_count = 0  # how often give_up_spares() has run


def confirm(comm: Communicator) -> None:
    """Runs a barrier that either returns on all surviving ranks, or raises on all of them if a rank is lost.

    If it returns although a rank was lost, the communicator's next operation raises the error.
    """
    if comm.size == 1:
        return
    given_up, spare = _give_up_count, _spares.pop(comm, None)
    number = spare.known + 1 if spare else 1
    try:
        while comm.allreduce(np.array([spare is None], np.uint8), "max")[0] or spare is None:
            if spare:
                spare.comm.close()
            spare, number = None, 1  # These values must hold even if making a new spare fails.
            spare = _make_spare(comm)
        spare.known = number
        comm.barrier()
    except LOSSES:
        if spare is None or _highest_confirmation(comm, spare) < number:
            raise
    finally:
        if spare and not spare.comm.closed:
            _spares[comm] = spare
            if given_up != _give_up_count:  # Another thread has given up all spares meanwhile.
                give_up_spare(comm)


def give_up_spare(comm: Communicator) -> None:
    """Closes the spare communicator that confirm() keeps for `comm`, so that no peer waits for this rank on the spare.

    The next confirm() creates a new spare.
    """
    if spare := _spares.pop(comm, None):
        spare.comm.close()


def give_up_spares() -> None:
    """Closes all spare communicators that confirm() keeps in this process."""
    global _give_up_count
    _give_up_count += 1
    with suppress(KeyError):  # No spare is left.
        while True:
            _spares.popitem()[1].comm.close()


def _make_spare(comm: Communicator) -> _SpareCommunicator:
    spare = comm.dup()
    try:
        comm.barrier()  # Nobody may wait on the spare for a rank that does not have it yet, and so cannot close it.
    except BaseException:
        spare.close()
        raise
    return _SpareCommunicator(spare)


def _highest_confirmation(comm: Communicator, spare: _SpareCommunicator) -> int:
    """Returns the number of the latest confirm() call that some interrupted rank knows all ranks to have reached.

    The interrupted ranks exchange their numbers over `spare`, which cannot be used afterwards. Returns 0 if this rank
    is cut off, so that the other ranks decide without it.
    """
    give_up_spares()
    deadline = time.monotonic() + comm.timeout / 2  # Others may be waiting in shrink() already.
    known, survivors = spare.known, Survivors(spare.comm, optional=True)
    try:
        while True:
            with suppress(PeerFailed):  # After a further loss, the survivors try again.
                survivors.agree(deadline)
                known = max(map(int, survivors.allgather(b"%d" % known)))
                survivors.allgather(b"")  # Nobody leaves before all have the same value.
                return known
    except Timeout:
        return known  # Some rank was not interrupted here, so all know the same.
    except PartitionLost as error:
        # The others may have decided otherwise, so this rank must not go on with them even if it is heard again.
        comm._lineage.exclusion = str(error)
        return 0
    finally:
        survivors.leave()
