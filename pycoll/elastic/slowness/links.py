"""Measures links between ranks in rounds, as in a tournament: in each, every rank has one partner or none."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

import numpy as np

from ...comm import Communicator
from ...comm.tournament import Pair as Pair
from ...comm.tournament import tournament

PINGS = 10  # in a batch, of which the median counts
TRANSFERS = 3  # of a length, at least
FIRST_BYTES, MOST_BYTES = 64 << 10, 16 << 20
END, ECHO, TAKE, GIVE = range(4)  # what the lower rank of a pair asks the other one for


class Link(NamedTuple):
    """Two ranks a < b. latency: seconds, one way. there, back: bytes a second from a to b, and from b to a."""

    a: int
    b: int
    latency: float
    there: float
    back: float

    def best(self, other: Link) -> Link:
        """Of two measurements of the same link."""
        latency = min(self.latency, other.latency)
        return Link(self.a, self.b, latency, max(self.there, other.there), max(self.back, other.back))


def side_by_side(tournaments: Iterable[Iterable[list[Pair]]]) -> Iterator[list[Pair]]:
    """Those of groups that have no rank in common, at the same time."""
    for rounds in zip_longest(*tournaments, fillvalue=()):
        yield [pair for pairs in rounds for pair in pairs]


def measure(comm: Communicator, rounds: Iterable[list[Pair]], seconds: float) -> list[Link]:
    """The links of all pairs, in order, the same on all ranks. Collective. seconds: for one round, about."""
    found = []
    for pairs in rounds:
        comm.barrier()
        for a, b in pairs:
            if comm.rank == a:
                found.append(_lead(comm, b, seconds))
            elif comm.rank == b:
                _follow(comm, a)
    return sorted(link for links in comm.allgather_object(found) for link in links)


def _lead(comm: Communicator, peer: int, seconds: float) -> Link:
    """Takes the time of all that it asks the other one for."""
    nothing = np.zeros(0, np.uint8)
    _ask(comm, peer, ECHO, nothing)  # the first one waits until the other has come
    begin = time.perf_counter()
    batches: list[list[float]] = []
    while not batches or (len(batches) < 5 and time.perf_counter() - begin < seconds / 5):
        batches.append([_ask(comm, peer, ECHO, nothing) for _ in range(PINGS)])
    latency = min(map(statistics.median, batches)) / 2
    trip = min(map(min, batches))
    there, back = (_bandwidth(partial(_ask, comm, peer, way), trip, 2 * seconds / 5) for way in (TAKE, GIVE))
    comm.send(np.array([END, 0]), peer)
    return Link(comm.rank, peer, latency, there, back)


def _ask(comm: Communicator, peer: int, what: int, x: np.ndarray) -> float:
    """Seconds until the other one has done it."""
    answer = np.zeros(1, np.uint8)
    begin = time.perf_counter()
    comm.send(np.array([what, x.size]), peer)
    if what == TAKE:
        comm.send(x, peer)
    comm.recv(x if what == GIVE else answer, peer)
    return time.perf_counter() - begin


def _follow(comm: Communicator, leader: int) -> None:
    """Does what it is asked for, until the end."""
    asked, answer, x = np.zeros(2, np.int64), np.zeros(1, np.uint8), np.zeros(0, np.uint8)
    while comm.recv(asked, leader)[0] != END:
        what, count = asked.tolist()
        if x.size != count:
            x = np.zeros(count, np.uint8)
        if what == TAKE:
            comm.recv(x, leader)
        comm.send(x if what == GIVE else answer, leader)


def _bandwidth(transfer: Callable[[np.ndarray], float], trip: float, seconds: float) -> float:
    """Bytes a second: the best of several transfers that take long enough to tell, beyond the round trip.

    Long ones, since a switch or a shaper lets the first bytes through at once, and several, since where ranks share
    cores one of them may be held up for longer than all of it takes.
    """
    begin, x, wanted = time.perf_counter(), np.zeros(FIRST_BYTES, np.uint8), seconds / 10
    while True:
        best = min(transfer(x) for _ in range(TRANSFERS)) - trip
        if best > wanted / 2 or x.size == MOST_BYTES or time.perf_counter() - begin > seconds / 2:
            break
        longer = min(64, max(2, math.ceil(wanted / max(best, 1e-6))))
        x = np.zeros(min(MOST_BYTES, longer * x.size), np.uint8)
    while time.perf_counter() - begin + best < seconds:
        best = min(best, transfer(x) - trip)
    return x.size / max(best, 1e-6)


__all__ = ["Link", "measure", "side_by_side", "tournament"]
