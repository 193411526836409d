"""Divides a bucket into chunks for a hierarchical all-reduce, and decides which ranks sum each chunk."""

from collections.abc import Sequence
from fractions import Fraction
from itertools import accumulate

_ALIGNMENT_ELEMENTS = 256  # Long chunks begin at multiples of so many elements, since kernels then load whole vectors.


class Chunks:
    """Divides an array of `count` elements into one chunk per rank. A chunk is identified by that rank, its *owner*.

    On each host, one rank is the chunk's *agent*: it receives the host's sum of that chunk. On the owner's host, the
    agent is the owner. Chunks are ordered so that each agent's chunks are consecutive, even if hosts have different
    numbers of ranks.

    hosts: each rank's host.
    """

    def __init__(self, hosts: Sequence[object], count: int) -> None:
        members: dict[object, list[int]] = {}
        for rank, host in enumerate(hosts):
            members.setdefault(host, []).append(rank)
        self.hosts = list(members.values())
        self.neighbours = [members[host] for host in hosts]
        # A chunk lies as far along the bucket as its owner does among the ranks of its host.
        self._relative_positions = {
            rank: Fraction(2 * place + 1, 2 * len(ranks)) for ranks in self.hosts for place, rank in enumerate(ranks)
        }
        order = sorted(self._relative_positions, key=lambda rank: (self._relative_positions[rank], rank))
        unit = _ALIGNMENT_ELEMENTS if count >= 64 * _ALIGNMENT_ELEMENTS * len(order) else 1
        base, more = divmod(count // unit, len(order))
        counts = [unit * (base + (position < more)) for position in range(len(order))]
        counts[-1] += count % unit
        self.counts = dict(zip(order, counts, strict=True))
        self.begins = dict(zip(order, accumulate(counts, initial=0), strict=False))

    def agent(self, owner: int, host: list[int]) -> int:
        return host[int(self._relative_positions[owner] * len(host))]

    def of_agents(self, host: list[int]) -> dict[int, list[int]]:
        """Maps each rank in `host`, a list of one host's ranks, to the chunks that it sums for that host.

        Chunks are given by the ranks that own them, in ascending order.
        """
        owners: dict[int, list[int]] = {rank: [] for rank in host}
        for owner in range(len(self.counts)):
            owners[self.agent(owner, host)].append(owner)
        return owners

    def span(self, owners: list[int]) -> slice:
        """Returns the slice of the array that the chunks of these `owners` cover. The chunks must be consecutive."""
        begin = min(self.begins[owner] for owner in owners)
        return slice(begin, begin + sum(self.counts[owner] for owner in owners))
