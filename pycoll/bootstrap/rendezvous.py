"""How ranks that have no communicator yet tell each other a few bytes."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

_SHORT = 120  # bytes that travel with their count
_HEAD = struct.Struct(f"<Q{_SHORT}s")


class Rendezvous(Protocol):
    """The ranks of a group to be."""

    rank: int
    size: int

    def allgather(self, mine: bytes) -> list[bytes]:
        """Every rank's bytes, in rank order. All ranks call; raises after the deadline."""
        ...

    def world_rank(self, rank: int) -> int:
        """What messages are to call a rank."""
        return rank


class AloneRendezvous(Rendezvous):
    """One rank."""

    rank = 0
    size = 1

    def allgather(self, mine: bytes) -> list[bytes]:
        return [mine]


class MpiRendezvous(Rendezvous):
    """The ranks of an MPI communicator, by its handle."""

    def __init__(self, mpi: Any, handle: int, timeout: float) -> None:
        self.rank, self.size = mpi.rank_and_size(handle)
        self._mpi, self._handle, self._timeout = mpi, handle, timeout

    def allgather(self, mine: bytes) -> list[bytes]:
        return self._mpi.allgather(self._handle, mine, self._timeout)


class TorchRendezvous(Rendezvous):
    """The ranks of torch.distributed's default group."""

    def __init__(self, dist: Any) -> None:
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self._dist = dist

    def allgather(self, mine: bytes) -> list[bytes]:
        gathered: list[bytes] = [b""] * self.size
        self._dist.all_gather_object(gathered, mine)
        return gathered


class GroupRendezvous(Rendezvous):
    """Some ranks of an existing communicator. All of its ranks take part, in every group, in the same steps."""

    def __init__(self, parent: Any, members: Sequence[int]) -> None:
        self.rank, self.size = list(members).index(parent.rank), len(members)
        self._parent, self._members = parent, members

    def allgather(self, mine: bytes) -> list[bytes]:
        everything = allgather_bytes(self._parent, mine)
        return [everything[rank] for rank in self._members]

    def world_rank(self, rank: int) -> int:
        return self._parent.world_rank(self._members[rank])


def allgather_bytes(comm: Any, mine: bytes) -> list[bytes]:
    """Every rank's bytes over a communicator: one allgather if all are short, else two."""
    heads = list(_HEAD.iter_unpack(comm.allgather(np.frombuffer(_HEAD.pack(len(mine), mine), np.uint8))))
    counts = [count for count, _ in heads]
    if max(counts) <= _SHORT:
        return [head[:count] for count, head in heads]
    gathered = comm.allgather(np.frombuffer(mine, np.uint8), counts=counts)
    return [part.tobytes() for part in np.split(gathered, np.cumsum(counts[:-1], dtype=np.int64))]
