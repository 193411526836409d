"""new_group() wants the same list from all ranks on it.

torch names a group by how many there were before it, whatever its list. Groups without a rank in common may well be
made at once, so each list has keys of its own; where a rank is on two lists, those who wait for it have to be told.
"""

import hashlib
import json
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from ..errors import MismatchError


def store_of(store: Any, members: Sequence[int]) -> Any:
    """A part of the store for those who give this list."""
    return dist.PrefixStore(hashlib.sha256(json.dumps(members).encode()).hexdigest()[:16], store)


def session_of(world: str, name: str, members: Sequence[int]) -> str:
    """A new group's session where its members need no handshake for it, else "".

    torch gives each number to one new_group() of a world. Other names are hashes, which can come again.
    """
    return f"{world}-{name}-{members[0]}" if world and name.isdecimal() else ""


class Lists:
    """What the members of a group to be have given to new_group().

    store: of all groups of this name. world: the session of the group that has all ranks. members: this rank's list.
    """

    def __init__(self, store: Any, world: str, rank: int, members: Sequence[int]) -> None:
        self._store, self._rank, self._members = dist.PrefixStore(f"lists/{world}", store), rank, members
        self._unseen = set(members) - {rank}
        self._store.set(str(rank), json.dumps(members))

    def compare(self) -> None:
        """With the lists of members that have come since the last time. Raises MismatchError."""
        for other in sorted(self._unseen):
            if not self._store.check([str(other)]):
                continue
            self._unseen.remove(other)
            theirs = json.loads(self._store.get(str(other)))
            if theirs != self._members:
                raise MismatchError(
                    f"rank {self._rank} called new_group({self._members}); rank {other} called new_group({theirs})"
                )
