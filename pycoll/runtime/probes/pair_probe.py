"""Times the link between two ranks, for init(), SlownessWatch, `pycoll check` and the doctor."""

import math
import os
import statistics
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from .tournament import Pair

_PINGS_PER_MEDIAN = 10  # The latency is the median of this many pings.
_MIN_TRANSFERS = 3  # The minimum of transfers of one length, so that a busy processor is not taken for a slow link.
_FIRST_BYTES, _MOST_BYTES = 16 << 10, 32 << 20
_BURST_BYTES = 256 << 10  # Fewer bytes may pass a rate limiter at the speed of the wire.
_STOP, _RECEIVE, _SEND = range(3)  # The lower rank of a pair sends these commands to the other one.


class Link(NamedTuple):
    """The measured link between ranks a < b.

    latency: seconds, one way.
    there: bytes a second from a to b.
    back: bytes a second from b to a.
    """

    a: int
    b: int
    latency: float
    there: float
    back: float

    def best(self, other: Link) -> Link:
        """Returns the best values of two measurements of the same link."""
        latency = min(self.latency, other.latency)
        return Link(self.a, self.b, latency, max(self.there, other.there), max(self.back, other.back))


class Effort(NamedTuple):
    """The time budget for measuring one link.

    seconds: the approximate duration; links with low bandwidth or high latency take longer.
    limit: the seconds within which one direction's transfers should end. If TCP's window is still growing by then, the
        measured rate is too low.
    enough: the rate, in bytes a second, above which the measurement stops early.
    farthest: the longest round-trip time at which rates are measured; beyond it they are reported as 0.
    """

    seconds: float
    limit: float = 1.0
    enough: float = math.inf
    farthest: float = math.inf


def probe(comm: Any, pairs: Iterable[Pair], effort: Effort) -> list[Link]:
    """Times the link of each pair that includes this rank. All ranks must pass the pairs in the same order.

    Returns the results for the pairs in which this rank is the lower one.
    """
    links = []
    for a, b in pairs:
        if comm.rank == a:
            links.append(_measure_link(_LinkEnd(comm, b), effort))
        elif comm.rank == b:
            _LinkEnd(comm, a).follow()
    return links


class _LinkEnd:
    """One end of a link that is being timed. It sends random bytes, which lossless compression cannot shorten."""

    def __init__(self, comm: Any, peer: int) -> None:
        self.comm, self.peer = comm, peer
        self._random_buffer = np.frombuffer(bytearray(os.urandom(64 << 10)), np.uint8)

    def _random_bytes(self, count: int) -> np.ndarray:
        if count > self._random_buffer.size:
            self._random_buffer = np.resize(self._random_buffer, count)
        return self._random_buffer[:count]

    def ask(self, command: int, count: int) -> float:
        """Has the peer receive or send `count` bytes, as `command` says, and returns the seconds that this took."""
        x, begin = self._random_bytes(count), time.perf_counter()
        self.comm.send(np.array([command, count]), self.peer)
        if command == _RECEIVE:
            self.comm.send(x, self.peer)
        self.comm.recv(x if command == _SEND else x[:1], self.peer)
        return time.perf_counter() - begin

    def follow(self) -> None:
        request = np.zeros(2, np.int64)
        while self.comm.recv(request, self.peer)[0] != _STOP:
            command, x = request[0], self._random_bytes(int(request[1]))
            if command == _RECEIVE:
                self.comm.recv(x, self.peer)
            self.comm.send(x if command == _SEND else x[:1], self.peer)


def _measure_link(end: _LinkEnd, effort: Effort) -> Link:
    first = end.ask(_SEND, 1)  # It may have to connect, or to wait for the other rank.
    trips = [end.ask(_SEND, 1)]
    while len(trips) < 5 * _PINGS_PER_MEDIAN and len(trips) * min(trips) < effort.seconds / 5:
        trips.append(end.ask(_SEND, 1))
    latency = (
        min(
            first,
            *(statistics.median(trips[i : i + _PINGS_PER_MEDIAN]) for i in range(0, len(trips), _PINGS_PER_MEDIAN)),
        )
        / 2
    )
    trip = min(first, *trips)
    there, back = (
        _measure_rate(partial(end.ask, direction), trip, effort) if trip <= effort.farthest else 0
        for direction in (_RECEIVE, _SEND)
    )
    end.comm.send(np.array([_STOP, 0]), end.peer)
    return Link(end.comm.rank, end.peer, latency, there, back)


def _measure_rate(transfer: Callable[[int], float], trip: float, effort: Effort) -> float:
    """Measures one direction's bandwidth in bytes a second, after subtracting the round-trip time `trip`.

    The transfers grow until bandwidth, and not latency, dominates their time.
    """
    count, wanted, spent = _FIRST_BYTES, effort.seconds / 15 + trip, 0.0
    times: list[float] = []
    while True:
        seconds = transfer(count)
        spent += seconds
        times.append(max(seconds - trip, seconds / 8))
        # The first transfer of a length uses up a rate limiter's burst, and opens TCP's window.
        rate = count / min(times[1:] or times)
        if spent + trip > effort.limit or (count >= _BURST_BYTES and rate >= effort.enough):
            return rate
        if times[-1] < wanted and count < _MOST_BYTES:
            count, times = min(_MOST_BYTES, int(count * min(4, 1.5 * wanted / times[-1]))), []
        elif len(times) >= _MIN_TRANSFERS and spent + seconds > 0.4 * effort.seconds:
            return rate
