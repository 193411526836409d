"""Finds the speed of a new group's link: from the search for sites, or else by timing one pair of hosts."""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from ..bootstrap.group import SLOW_NETWORK, Group
from ..environment.link_speed import FASTEST, LinkSpeed
from .pair_probe import Effort, Link, probe

_PROBE_SECONDS = 0.06
# The probe of a pair gets so many seconds, which include so many round trips.
_BUDGET_SECONDS, _STARTUP_ROUND_TRIPS = 0.36, 4
_LONGEST_TRIP = 0.045  # A longer round trip, in seconds, would leave no time for a transfer.
# In their time, the search and the probe of a pair open TCP's window to at least so many bytes.
_SEARCH_WINDOW, _PAIR_WINDOW = 200e3, 30e3


def speed_of(links: Iterable[Link], site_of: Sequence[int], round_trip: float) -> LinkSpeed:
    """Returns the speed of the slowest link between sites, or between hosts if there is only one site.

    Noise can only make a pair look slower, so each site or host is rated by its fastest link to another one.
    round_trip: the round-trip time to put into the result, in seconds.
    """
    group_of = site_of if any(site_of) else range(len(site_of))
    best: dict[int, float] = {}
    for link in links:
        ends = {group_of[link.a], group_of[link.b]}
        for end in ends if len(ends) == 2 else ():
            best[end] = max(best.get(end, 0), min(link.there, link.back))
    return LinkSpeed.rounded(min(best.values(), default=0), round_trip, _SEARCH_WINDOW)


def probe_pair(group: Group) -> LinkSpeed:
    """Times the link between the two ranks in `group.pair_to_probe`, and returns its speed on all ranks.

    Collective. It runs before a communicator owns the transports, so it does not show in events or stats().
    """
    roster, (first, second) = group.roster, group.pair_to_probe
    assert group.world is not None
    is_mpi = group.world.name == "mpi"
    if is_mpi and roster.link and roster.link.network not in (None, SLOW_NETWORK):
        return LinkSpeed.rounded(roster.link.rate, 0)
    if group.round_trip > _LONGEST_TRIP:
        return LinkSpeed.rounded(0, group.round_trip)
    hosts = _BlockingChannel(group.world, group.settings.timeout)
    neighbours = _BlockingChannel(group.node, group.settings.timeout)
    effort = Effort(
        _PROBE_SECONDS, (_BUDGET_SECONDS - _STARTUP_ROUND_TRIPS * group.round_trip) / 2, FASTEST, _LONGEST_TRIP
    )
    group.world.compression.set_mode("off")  # The coder would learn from these bytes that nothing shrinks.
    found = np.zeros(2)
    for link in probe(hosts, [(first, second)], effort):
        found[:] = min(link.there, link.back), group.round_trip or 2 * link.latency
    hosts.broadcast(found, [ranks[0] for ranks in roster.ranks_by_node()])
    neighbours.broadcast(found, range(group.node.size))
    group.world.compression.set_mode(group.lossless)
    return LinkSpeed.rounded(float(found[0]), float(found[1]), _PAIR_WINDOW)


class _BlockingChannel:
    """Blocking send, recv and broadcast directly on a transport, for use before a communicator exists."""

    def __init__(self, transport: Any, timeout: float) -> None:
        self._transport, self._timeout, self.rank = transport, timeout, transport.rank

    def send(self, x: np.ndarray, peer: int) -> None:
        self._transport.transfer(peer, x, True, self._timeout)

    def recv(self, x: np.ndarray, peer: int) -> np.ndarray:
        self._transport.transfer(peer, x, False, self._timeout)
        return x

    def broadcast(self, x: np.ndarray, ranks: Sequence[int]) -> None:
        """Broadcasts from the first of these ranks, on a tree so wide that it costs only one or two round trips."""
        if self.rank not in ranks:
            return
        position, width = ranks.index(self.rank), max(16, math.isqrt(len(ranks)))
        if position:
            self.recv(x, ranks[(position - 1) // width])
        for child in ranks[position * width + 1 : (position + 1) * width + 1]:
            self.send(x, child)
