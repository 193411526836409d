"""Measures the links between ranks in the rounds of a round-robin tournament: one partner per rank at most."""

from collections.abc import Iterable, Iterator
from itertools import zip_longest

from ...comm import Communicator
from ...runtime.probes.pair_probe import Effort, Link, probe
from ...runtime.probes.tournament import Pair as Pair
from ...runtime.probes.tournament import tournament


def side_by_side(tournaments: Iterable[Iterable[list[Pair]]]) -> Iterator[list[Pair]]:
    """Merges the rounds of tournaments that have no rank in common, so that they run at the same time."""
    for rounds in zip_longest(*tournaments, fillvalue=()):
        yield [pair for pairs in rounds for pair in pairs]


def measure(comm: Communicator, rounds: Iterable[list[Pair]], effort: Effort) -> list[Link]:
    """Measures the links of all pairs, and returns them sorted, the same on all ranks. Collective."""
    found = []
    for pairs in rounds:
        comm.barrier()
        found += probe(comm, pairs, effort)
    return sorted(link for links in comm.allgather_object(found) for link in links)


__all__ = ["Effort", "Link", "measure", "side_by_side", "tournament"]
