"""Adds joining processes to a running job's existing TCP link. See docs/internals/membership.md."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from .rendezvous import Rendezvous


class Layout(NamedTuple):
    """Maps the ranks of a rendezvous to their rank numbers in a TCP link."""

    job: str  # The link's key is derived from it.
    is_local: bool  # All ranks listen on the loopback interface only.
    ranks: Sequence[int]
    first_new: int = 0  # It is 0 in a new link.

    @property
    def size(self) -> int:
        return self.ranks[-1] + 1


@dataclass
class Extension:
    """One rank's state during one attempt to add joining processes to the job's TCP link.

    link: the existing _core.TcpLink, if this rank is a member that has one.
    """

    link: Any = None
    layout: Layout | None = None  # It is set once all have agreed to extend the link.
    name: str = ""  # Later groups find the extended link by it.

    def agree(self, rendezvous: Rendezvous, offered: Layout | None, all_near: bool) -> Layout | None:
        """Agrees on the layout of the extended TCP link and returns it, or None if a new link is needed.

        Collective over a rendezvous in which the job's current members have lower ranks than the joining processes.

        offered: the layout with which this rank entered its existing link, or None if it has no link or its settings no
            longer suit that link.
        all_near: all ranks share a loopback interface.
        """
        own = self.link and [offered and [offered.job, offered.is_local], self.link.rank, self.link.size]
        gathered = rendezvous.allgather(json.dumps(own).encode() if own else b"")
        members = [json.loads(each) for each in gathered if each]
        if not members:
            return None
        offers, ranks, sizes = zip(*members, strict=True)
        if not offers[0] or offers.count(offers[0]) < len(offers):
            return None
        job, is_local = offers[0]
        if is_local and not all_near:
            return None
        # Ranks of the link outside this group could give the same numbers to other newcomers.
        if any(rendezvous.allgather(b"no" if self.link and not self.link.is_covered_by(set(ranks)) else b"")):
            return None
        first_new = max(sizes)  # A failed attempt may have grown the link on some members only.
        newcomers = range(first_new, first_new + rendezvous.size - len(ranks))
        self.layout = Layout(job, is_local, [*ranks, *newcomers], first_new)
        return self.layout

    def abandon(self) -> None:
        """Removes the joining processes from a member's TCP link again, after their attempt to join has failed.

        Call it after the attempt's group has been closed.
        """
        if not self.layout:
            return
        for rank in self.layout.ranks:
            if rank < self.layout.first_new:
                self.link.take_back(rank)  # A failed group gives up its silent ranks, but these are still members.
            elif rank < self.link.size:
                self.link.dismiss(rank)
