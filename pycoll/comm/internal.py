"""Operations on a communicator that pycoll's other packages may use, but that are not public."""

from dataclasses import replace
from typing import Any

from ..errors import InvalidArgument
from ..runtime.environment.link_speed import LinkSpeed
from ..runtime.environment.patience import Patience, limits_of, patience_of
from .channel import Channel
from .communicator import Communicator
from .factored import options_for

#: abort(comm, why) makes all ranks' operations raise. call(comm, ...) starts an operation, as _core.pyi describes.
abort, call = Communicator._abort, Communicator._call


def start_factored_mean(comm: Channel, matrices: list[Any], *, codec: Any, feedback: Any, **kwargs: Any) -> Any:
    """Starts an in-place average of the matrices with a low-rank codec, and returns a Work without waiting.

    The Work's wait() starts another allreduce, so all ranks must call wait() at the same point in their sequence of
    collectives.
    """
    if not isinstance(comm, Communicator):  # A ContinuingCommunicator has a thread for it, and a GPU a stream.
        return comm.allreduce(matrices, op="avg", wait=False, codec=codec, feedback=feedback, **kwargs)
    try:
        return codec.allreduce(
            comm, matrices, matrices, feedback, False, **options_for(comm, codec, op="avg", **kwargs)
        )
    except InvalidArgument as error:
        comm._share(error)
        raise


def await_devices(comm: Channel) -> None:
    """Waits until the collectives that are enqueued on CUDA devices are done, and raises if one has failed."""
    comm._await_devices()


def move_as_bytes(comm: Communicator) -> None:
    """Makes later non-reducing calls check only that byte lengths match across ranks, not element types, as Gloo does.

    All ranks must call it.
    """
    comm._move_as_bytes()
    comm._follows_gloo = True


def disable_default_compression(comm: Communicator) -> None:
    """Turns off lossless compression in `comm` and communicators later derived from it, unless the user set it."""
    comm = getattr(comm, "current", comm)  # It may be a ContinuingCommunicator, or a mock.
    if isinstance(comm, Communicator) and comm._settings.lossless is None:
        comm._settings = replace(comm._settings, lossless="off")
        if comm._traced_group.compression:
            comm._traced_group.compression.set_mode("off")


def use_in_background(comm: Communicator) -> None:
    """Marks the communicator as used by a background thread, so metrics do not count its waits as blocked time."""
    comm._traced_group.hide_waits()


def site_of(comm: Communicator) -> list[int]:
    """Returns each rank's site index. A site is a set of hosts with fast links to each other, and slow ones outside."""
    return comm._roster.site_of()


def site_speedup(comm: Communicator) -> float:
    """Returns the ratio of the bandwidth inside sites to the bandwidth between sites; infinite if it is unknown."""
    return comm._roster.site_speedup()


def link_speed(comm: Channel) -> LinkSpeed | None:
    """Returns the link speed found when the group was created, the same on all ranks.

    None if there is no network link between the ranks.
    """
    comm = getattr(comm, "current", comm)  # It may be a ContinuingCommunicator, or a mock.
    return comm._roster.speed if isinstance(comm, Communicator) else None


def is_invariant(comm: Communicator) -> bool:
    """Returns whether PYCOLL_INVARIANT fixes the order of the communicator's sums."""
    return comm._settings.invariant


def expects_losses(comm: Communicator) -> bool:
    """Returns whether the job is set to continue with the surviving ranks after a rank fails."""
    return comm._settings.expects_losses


def node_of(comm: Communicator) -> list[int]:
    """Returns each rank's node index."""
    return comm._node_of


def has_pending(comm: Communicator) -> bool:
    """Returns whether any operation is in progress."""
    return bool(comm._trace.state()["under_way"])


def await_idle(comm: Communicator, seconds: float) -> bool:
    """Waits up to `seconds` for all operations, including messages, and returns whether they have ended."""
    return comm._await_idle(seconds)


def started_by_mpi(comm: Communicator) -> bool:
    return comm._link is not None


def is_gone(comm: Communicator, rank: int) -> bool:
    """True if the rank is known to have died or left."""
    return comm._is_gone(rank)


def is_silent(comm: Communicator, rank: int) -> bool:
    """Returns whether the rank's process is stopped, or is suspected of having failed because it misses heartbeats."""
    return comm._is_silent(rank)


def shorten_patience(comm: Communicator, contact_seconds: float) -> None:
    """Makes this rank declare an unresponsive peer lost after the short timeout of a fault-tolerant job.

    No quorum is required.
    contact_seconds: how long this rank has been in contact with a rank that could replace the peer. While this is less
        than the short timeout, the long timeout of an ordinary job applies.
    """
    patience = patience_of(comm._settings, comm.transport)
    if contact_seconds < patience.silent:
        patience = Patience(-1, limits_of(comm._settings, "mpi" if comm.transport == "mpi" else "tcp").patience, False)
    comm._set_patience(patience.stopped, patience.silent, False)
