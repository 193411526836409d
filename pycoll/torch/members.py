"""Checks that all members of a new_group() have passed the same list of ranks.

torch names a group by the number of earlier groups, whatever its ranks. Disjoint groups with one name may be created at
once, so each list of ranks gets its own keys in the store. If a rank appears in two different lists, it joins only one
group, and the other group's ranks must get an error instead of waiting for it.
"""

import hashlib
import json
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from ..errors import MismatchError


def store_of(store: Any, members: Sequence[int]) -> Any:
    """Returns a PrefixStore that only the ranks share that passed exactly this list of `members` to new_group()."""
    return dist.PrefixStore(hashlib.sha256(json.dumps(members).encode()).hexdigest()[:16], store)


def session_of(world: str, name: str, members: Sequence[int]) -> str:
    """Returns a unique ID (session) for a new group if its members can derive one without a handshake, or else "".

    They can if the group's name is a number, since torch uses each number only once per default group. Other names are
    hashes, which can recur.

    world: the default group's session.
    """
    return f"{world}-{name}-{members[0]}" if world and name.isdecimal() else ""


class MemberLists:
    """Publishes and compares the lists of ranks that the members of a new group have passed to new_group().

    store: the store that all groups of this name share.
    world: the default group's unique ID (session).
    rank: this process's global rank.
    members: the list that this rank passed.
    """

    def __init__(self, store: Any, world: str, rank: int, members: Sequence[int]) -> None:
        self._store, self._rank, self._members = dist.PrefixStore(f"lists/{world}", store), rank, members
        self._ranks_to_compare = set(members) - {rank}
        self._store.set(str(rank), json.dumps(members))

    def compare(self) -> None:
        """Raises MismatchError if a member has published another list of ranks than this rank's. It does not wait."""
        for other in sorted(self._ranks_to_compare):
            if not self._store.check([str(other)]):
                continue
            self._ranks_to_compare.remove(other)
            listed = json.loads(self._store.get(str(other)))
            if listed != self._members:
                raise MismatchError(
                    f"rank {self._rank} called new_group({self._members}); rank {other} called new_group({listed})"
                )
