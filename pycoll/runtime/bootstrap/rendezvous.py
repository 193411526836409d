"""How ranks that have no communicator yet tell each other a few bytes."""

import hashlib
import json
import struct
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import accumulate, groupby, pairwise
from typing import Any, Protocol

import numpy as np

FEW = 16  # ranks that may all talk to one of them; more go by a tree
DEGREE = 8  # children of a rank in that tree: on its own node, and on others
_SHORT = 120  # bytes that travel with their count
_HEAD = struct.Struct(f"<Q{_SHORT}s")


class Rendezvous(Protocol):
    """The ranks of a group to be."""

    rank: int
    size: int
    proves_key: bool = False  # Only those who have the job's key can take part.
    hosts: Sequence[str] = ()  # The names or addresses by which this rank has come to it, if it has any.

    def allgather(self, mine: bytes) -> list[bytes]:
        """Every rank's bytes, in rank order. All ranks call; raises after the deadline."""
        ...

    def world_rank(self, rank: int) -> int:
        """What messages are to call a rank."""
        return rank

    def series(self) -> AbstractContextManager[None]:
        """Encloses rounds between which no rank leaves. What makes it safe to leave is then done once, at the end."""
        return nullcontext()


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
    """The ranks of torch.distributed's default group, by its own collectives. These load pickles."""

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


class CheckedRendezvous(Rendezvous):
    """Over one that strangers can write to. Ranks have gathered what the others said if their transcripts are equal."""

    def __init__(self, inner: Rendezvous) -> None:
        self.rank, self.size, self._inner = inner.rank, inner.size, inner
        self.hosts, self.transcript = inner.hosts, hashlib.sha256()

    def allgather(self, mine: bytes) -> list[bytes]:
        gathered = self._inner.allgather(mine)
        gathered[self.rank] = mine
        for each in gathered:
            self.transcript.update(hashlib.sha256(each).digest())
        return gathered

    def world_rank(self, rank: int) -> int:
        return self._inner.world_rank(rank)


def allgather_bytes(comm: Any, mine: bytes) -> list[bytes]:
    """Every rank's bytes over a communicator: one allgather if all are short, else two."""
    heads = list(_HEAD.iter_unpack(comm.allgather(np.frombuffer(_HEAD.pack(len(mine), mine), np.uint8))))
    counts = [count for count, _ in heads]
    if max(counts) <= _SHORT:
        return [head[:count] for count, head in heads]
    gathered = comm.allgather(np.frombuffer(mine, np.uint8), counts=counts).tobytes()
    return [gathered[begin:end] for begin, end in pairwise(accumulate(counts, initial=0))]


def allgather_records(rendezvous: Rendezvous, common: Any, own: Any) -> tuple[list[Any], list[Any]]:
    """Both of every rank; they are anything that JSON can hold. Collective.

    common: what many ranks have alike. It is parsed once, and they get the same object.
    """
    gathered = rendezvous.allgather(f"{json.dumps(common)}\n{json.dumps(own)}".encode())
    lines = b"\n".join(gathered).split(b"\n")
    parsed = {line: json.loads(line) for line in set(lines[::2])}
    return [parsed[line] for line in lines[::2]], json.loads(b"[%b]" % b",".join(lines[1::2]))


def listed(ranks: Iterable[int]) -> str:
    """For a sentence. Many are given as runs, such as "5 to 90, 93", and only the first runs by name."""
    ranks = sorted(ranks)
    if len(ranks) <= FEW:
        return ", ".join(map(str, ranks))
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(ranks), lambda each: each[1] - each[0])]
    names = ", ".join(f"{run[0]} to {run[-1]}" if len(run) > 1 else str(run[0]) for run in runs[:FEW])
    return names + f" and {sum(map(len, runs[FEW:]))} more" * (len(runs) > FEW)
