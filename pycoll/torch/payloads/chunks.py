"""Assigns each chunk of a bucket to an owner, and on each host to a rank that sends the host's sum of it."""

from collections.abc import Sequence
from fractions import Fraction
from itertools import accumulate

_ALIGNMENT_ELEMENTS = 256  # Long chunks begin at multiples of so many elements, since kernels then load whole vectors.


class Chunks:
    """Divides an array into one chunk per rank, its *owner*, whose rank identifies the chunk.

    On each host, one rank is the chunk's *agent*: it receives the host's sum of that chunk. On the owner's host, the
    agent is the owner. Chunks are ordered so that those of any agent are consecutive, even if hosts have different
    numbers of ranks. hosts: each rank's host.
    """

    def __init__(self, hosts: Sequence[object], count: int) -> None:
        members: dict[object, list[int]] = {}
        for rank, host in enumerate(hosts):
            members.setdefault(host, []).append(rank)
        self.hosts = list(members.values())
        self.neighbours = [members[host] for host in hosts]
        # A chunk lies as far along the bucket as its owner does among the ranks of its host.
        self._places = {
            rank: Fraction(2 * place + 1, 2 * len(ranks)) for ranks in self.hosts for place, rank in enumerate(ranks)
        }
        order = sorted(self._places, key=lambda rank: (self._places[rank], rank))
        unit = _ALIGNMENT_ELEMENTS if count >= 64 * _ALIGNMENT_ELEMENTS * len(order) else 1
        base, more = divmod(count // unit, len(order))
        counts = [unit * (base + (position < more)) for position in range(len(order))]
        counts[-1] += count % unit
        self.counts = dict(zip(order, counts, strict=True))
        self.begins = dict(zip(order, accumulate(counts, initial=0), strict=False))

    def agent(self, owner: int, host: list[int]) -> int:
        return host[int(self._places[owner] * len(host))]

    def of_agents(self, host: list[int]) -> dict[int, list[int]]:
        """Returns, for each rank of this host, the owners of the chunks that it is the agent for, in rank order."""
        owners: dict[int, list[int]] = {rank: [] for rank in host}
        for owner in range(len(self.counts)):
            owners[self.agent(owner, host)].append(owner)
        return owners

    def span(self, owners: list[int]) -> slice:
        """Returns the elements of one agent's chunks."""
        begin = min(self.begins[owner] for owner in owners)
        return slice(begin, begin + sum(self.counts[owner] for owner in owners))
