"""What pycoll's other packages, but no programs, may do with a communicator beyond its public methods."""

from __future__ import annotations

from .communicator import Communicator

#: abort(comm, why) makes all ranks' operations raise. call(comm, ...) starts an operation, as _core.pyi describes.
abort, call = Communicator._abort, Communicator._call


def node_of(comm: Communicator) -> list[int]:
    """The number of each rank's node."""
    return comm._node_of


def has_pending(comm: Communicator) -> bool:
    """True while operations are under way."""
    return bool(comm._trace.state()["under_way"])


def started_by_mpi(comm: Communicator) -> bool:
    return comm._link is not None
