"""A barrier that all survivors of a loss pass, or none. docs/membership-protocol.md says why that holds.

It has two halves. Who is through the first one knows that all have come; who is through the second one, that all know.
Those who are interrupted in either ask each other whether any of them knows. They do so on a spare communicator, which
all other ranks give up before they wait for survivors: so these need not answer, whatever they have gone on to.
"""

import time
import weakref
from contextlib import suppress

import numpy as np

from ...errors import PartitionLost, PeerFailed, Timeout
from .communicator import Communicator
from .survivors import Survivors

LOSSES = (PeerFailed, Timeout)


class _Spare:
    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.known = 0  # confirmations since it was made, to which this rank knows that all have come


#: Of communicators that are in no confirmation. A spare belongs to the thread that takes it out.
_spares: weakref.WeakKeyDictionary[Communicator, _Spare] = weakref.WeakKeyDictionary()
_given_up = 0  # how often all of them were


def confirm(comm: Communicator) -> None:
    """Returns on all survivors, once all ranks have come; or raises the loss on all that have. Collective.

    Where it returns in spite of a loss, the communicator's next operation raises that.
    """
    if comm.size == 1:
        return
    given_up, spare = _given_up, _spares.pop(comm, None)
    number = spare.known + 1 if spare else 1
    try:
        while comm.allreduce(np.array([spare is None], np.uint8), "max")[0] or spare is None:
            if spare:
                spare.comm.close()
            spare, number = None, 1  # also if no other one can be made
            spare = _make_spare(comm)
        spare.known = number
        comm.barrier()
    except LOSSES:
        if spare is None or _most_known(comm, spare) < number:
            raise
    finally:
        if spare and not spare.comm.closed:
            _spares[comm] = spare
            if given_up != _given_up:  # by another thread
                give_up_spare(comm)


def give_up_spare(comm: Communicator) -> None:
    """Nobody waits for this rank's word on the communicator's confirmations so far. The next one makes a new spare."""
    if spare := _spares.pop(comm, None):
        spare.comm.close()


def give_up_spares() -> None:
    """The same for all communicators of this process."""
    global _given_up
    _given_up += 1
    with suppress(KeyError):  # none is left
        while True:
            _spares.popitem()[1].comm.close()


def _make_spare(comm: Communicator) -> _Spare:
    spare = comm.dup()
    try:
        comm.barrier()  # nobody may wait there for a rank that has none to give up
    except BaseException:
        spare.close()
        raise
    return _Spare(spare)


def _most_known(comm: Communicator, spare: _Spare) -> int:
    """Of all that were interrupted, or 0 if they decide without this rank. Uses the spare up."""
    give_up_spares()
    deadline = time.monotonic() + comm.timeout / 2  # others may wait in shrink() already
    known, survivors = spare.known, Survivors(spare.comm, optional=True)
    try:
        while True:
            with suppress(PeerFailed):  # one more
                survivors.agree(deadline)
                known = max(map(int, survivors.allgather(b"%d" % known)))
                survivors.allgather(b"")  # nobody leaves before all know the same
                return known
    except Timeout:
        return known  # Some rank was not interrupted here, so all know the same.
    except PartitionLost as error:
        # The others may have decided otherwise, so this rank must not go on with them even if it is heard again.
        comm._lineage.exclusion = str(error)
        return 0
    finally:
        survivors.leave()
