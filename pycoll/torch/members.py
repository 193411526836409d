"""Checks that all members of a new_group() have passed the same list of ranks.

torch names a group by how many there were before it, whatever its list. Disjoint groups may be made at once, so each
list has its own keys in the store. If a rank is on two lists, the ranks that wait for it must get an error.
"""

import hashlib
import json
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from ..errors import MismatchError


def store_of(store: Any, members: Sequence[int]) -> Any:
    """Returns the part of the store for the ranks that pass this list."""
    return dist.PrefixStore(hashlib.sha256(json.dumps(members).encode()).hexdigest()[:16], store)


def session_of(world: str, name: str, members: Sequence[int]) -> str:
    """Returns a unique ID (session) for a new group if its members can derive it without a handshake, or else "".

    They can if the group's name is a number, which torch uses for only one new_group() per world. Other names are
    hashes, which can recur.
    """
    return f"{world}-{name}-{members[0]}" if world and name.isdecimal() else ""


class MemberLists:
    """Publishes and compares the lists of ranks that the members of a new group have passed to new_group().

    store: shared by all groups of this name. world: the session of the group that has all ranks. members: this rank's
    list.
    """

    def __init__(self, store: Any, world: str, rank: int, members: Sequence[int]) -> None:
        self._store, self._rank, self._members = dist.PrefixStore(f"lists/{world}", store), rank, members
        self._unseen = set(members) - {rank}
        self._store.set(str(rank), json.dumps(members))

    def compare(self) -> None:
        """Compares this rank's list with those published since the last call. Raises MismatchError."""
        for other in sorted(self._unseen):
            if not self._store.check([str(other)]):
                continue
            self._unseen.remove(other)
            listed = json.loads(self._store.get(str(other)))
            if listed != self._members:
                raise MismatchError(
                    f"rank {self._rank} called new_group({self._members}); rank {other} called new_group({listed})"
                )
