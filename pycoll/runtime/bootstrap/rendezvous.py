"""Rendezvous: channels over which ranks that have no communicator yet exchange a few bytes."""

import hashlib
import json
import struct
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import accumulate, groupby, pairwise
from typing import Any, Protocol

import numpy as np

MAX_DIRECT = 16  # Up to this many ranks all talk to one of them. More ranks form a tree.
DEGREE = 8  # the most children of a rank in that tree, on its own node and again on other nodes
_INLINE_BYTES = 120  # Payloads of up to this many bytes are sent together with their length.
_HEADER = struct.Struct(f"<Q{_INLINE_BYTES}s")


class Rendezvous(Protocol):
    """A channel with an allgather of bytes, among the ranks of a future group."""

    rank: int
    size: int
    proves_key: bool = False  # Only those who have the job's key can take part.
    hosts: Sequence[str] = ()  # The names or addresses by which this rank reached the rendezvous, if any.

    def allgather(self, data: bytes) -> list[bytes]:
        """Returns every rank's bytes, in rank order. Collective. Raises after the deadline."""
        ...

    def world_rank(self, rank: int) -> int:
        """Returns the number by which errors and logs name a rank of this rendezvous: its world rank, if known."""
        return rank

    def series(self) -> AbstractContextManager[None]:
        """Returns a context manager for consecutive allgathers between which no rank exits.

        A rank that hosts the rendezvous must not exit before all ranks have read an allgather's result. Inside the
        block it need not wait for that after each allgather, but only once, at the end.
        """
        return nullcontext()


class AloneRendezvous(Rendezvous):
    """The rendezvous of a single rank."""

    rank = 0
    size = 1

    def allgather(self, data: bytes) -> list[bytes]:
        return [data]


class MpiRendezvous(Rendezvous):
    """A rendezvous over an MPI communicator, given by its handle."""

    def __init__(self, mpi: Any, handle: int, timeout: float) -> None:
        self.rank, self.size = mpi.rank_and_size(handle)
        self._mpi, self._handle, self._timeout = mpi, handle, timeout

    def allgather(self, data: bytes) -> list[bytes]:
        return self._mpi.allgather(self._handle, data, self._timeout)


class TorchRendezvous(Rendezvous):
    """A rendezvous over all_gather_object() of torch.distributed's default group, which unpickles what it receives."""

    def __init__(self, dist: Any) -> None:
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self._dist = dist

    def allgather(self, data: bytes) -> list[bytes]:
        gathered: list[bytes] = [b""] * self.size
        self._dist.all_gather_object(gathered, data)
        return gathered


class GroupRendezvous(Rendezvous):
    """A rendezvous of some ranks (`members`) of an existing communicator (`parent`).

    Each allgather runs over the whole parent, so all its ranks must call allgather() together, each for its own
    subgroup.
    """

    def __init__(self, parent: Any, members: Sequence[int]) -> None:
        self.rank, self.size = list(members).index(parent.rank), len(members)
        self._parent, self._members = parent, members

    def allgather(self, data: bytes) -> list[bytes]:
        everything = allgather_bytes(self._parent, data)
        return [everything[rank] for rank in self._members]

    def world_rank(self, rank: int) -> int:
        return self._parent.world_rank(self._members[rank])


class CheckedRendezvous(Rendezvous):
    """A wrapper that hashes all rounds of a rendezvous that outsiders can write to.

    If the ranks' transcripts are equal, nobody has altered what they gathered.
    """

    def __init__(self, inner: Rendezvous) -> None:
        self.rank, self.size, self._inner = inner.rank, inner.size, inner
        self.hosts, self.transcript = inner.hosts, hashlib.sha256()

    def allgather(self, data: bytes) -> list[bytes]:
        gathered = self._inner.allgather(data)
        gathered[self.rank] = data
        for each in gathered:
            self.transcript.update(hashlib.sha256(each).digest())
        return gathered

    def world_rank(self, rank: int) -> int:
        return self._inner.world_rank(rank)


def allgather_bytes(comm: Any, data: bytes) -> list[bytes]:
    """Gathers every rank's bytes over a communicator, in one allgather if all are short, and else in two."""
    heads = list(_HEADER.iter_unpack(comm.allgather(np.frombuffer(_HEADER.pack(len(data), data), np.uint8))))
    counts = [count for count, _ in heads]
    if max(counts) <= _INLINE_BYTES:
        return [head[:count] for count, head in heads]
    gathered = comm.allgather(np.frombuffer(data, np.uint8), counts=counts).tobytes()
    return [gathered[begin:end] for begin, end in pairwise(accumulate(counts, initial=0))]


def allgather_records(rendezvous: Rendezvous, common: Any, own: Any) -> tuple[list[Any], list[Any]]:
    """Gathers two JSON values from every rank, and returns all `common` values and all `own` values. Collective.

    common: a value that is equal on many ranks. Equal values are parsed once, and share one object in the result.
    own: a value that differs from rank to rank.
    """
    gathered = rendezvous.allgather(f"{json.dumps(common)}\n{json.dumps(own)}".encode())
    lines = b"\n".join(gathered).split(b"\n")
    parsed = {line: json.loads(line) for line in set(lines[::2])}
    return [parsed[line] for line in lines[::2]], json.loads(b"[%b]" % b",".join(lines[1::2]))


def listed(ranks: Iterable[int]) -> str:
    """Formats ranks for a message.

    More than MAX_DIRECT ranks are shown as ranges, such as "5 to 90, 93", and at most MAX_DIRECT ranges are shown.
    """
    ranks = sorted(ranks)
    if len(ranks) <= MAX_DIRECT:
        return ", ".join(map(str, ranks))
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(ranks), lambda each: each[1] - each[0])]
    names = ", ".join(f"{run[0]} to {run[-1]}" if len(run) > 1 else str(run[0]) for run in runs[:MAX_DIRECT])
    return names + f" and {sum(map(len, runs[MAX_DIRECT:]))} more" * (len(runs) > MAX_DIRECT)
