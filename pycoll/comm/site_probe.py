"""Finds the sites of a new group, and the speed of its link, by timing the links between its hosts (docs/sums.md)."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from ..base.logger import counted, log
from ..errors import Error
from ..runtime.bootstrap.roster import Roster, found_site
from ..runtime.environment.link_speed import LinkSpeed
from ..runtime.environment.sites import setting_for
from ..runtime.probes.pair_probe import Effort, Link, probe
from ..runtime.probes.site_search import FAR, FAST_ENOUGH, Found, find_sites
from ..runtime.probes.speed_probe import speed_of
from ..runtime.probes.tournament import Pair
from .point_to_point import ANY_SOURCE

_EFFORT = Effort(seconds=0.06, limit=0.4, enough=FAST_ENOUGH)
_PINGING = 0.25  # A pair counts as far once it has seemed so for this many seconds.
_BUSY = 1e-3  # A host is busy if its rank waits so many seconds, on average, to get the processor back.
_BUDGET, _TIMEOUT = 10.0, 20.0  # The search gives up after so many seconds in all, and of one message.


def with_found_sites(comm: Any, roster: Roster, search: str) -> Roster:
    """Collective. search: a name that all ranks share, by which later groups of these processes reuse the result."""
    node_of = roster.node_of()
    try:
        found, speed = _search(comm, [node_of.index(node) for node in range(max(node_of) + 1)])
    except Error:
        comm.close()
        raise
    site_of = [found.site_of[node] for node in node_of]
    found_site.update(search=search, site=f"found {site_of[comm.rank]}", speedup=found.speedup if any(site_of) else 0)
    found_site["is_split"] |= any(site_of)
    if found.doubt and comm.rank == 0:
        log.warning("init: the search for sites gave up, so name each host's site with PYCOLL_SITE: %s", found.doubt)
    if any(site_of) and comm.rank == 0:
        setting = setting_for(site_of, comm.hosts, [comm.world_rank(rank) for rank in range(comm.size)])
        log.warning(
            "init: slow links divide the hosts into %s; %s repeats this", counted(max(site_of) + 1, "site"), setting
        )
    peers = [peer._replace(site=f"found {site}") for peer, site in zip(roster.peers, site_of, strict=True)]
    return replace(roster, peers=peers, found_speedup=found.speedup, speed=speed)


class _ProbeFailed(Exception):
    """All ranks raise it in the same step."""


def _search(comm: Any, leaders: list[int]) -> tuple[Found, LinkSpeed]:
    """It connects pairs that the job itself may never need, so a failure only means that no sites are found."""
    with comm._derive(range(comm.size)) as own:  # Its connections close with it.
        own.timeout = min(comm.timeout / 2, _TIMEOUT)
        network = _Network(comm, own, leaders)
        try:
            found = find_sites(len(leaders), network)
        except _ProbeFailed as failure:
            found = Found([0] * len(leaders), doubt=str(failure))
    return found, speed_of(network.timed, found.site_of, network.longest_trip(found.site_of))


class _Network:
    """Each host's first rank measures over `own`. The results travel over `comm`, which outlives a failure there."""

    def __init__(self, comm: Any, own: Any, leaders: list[int]) -> None:
        self._comm, self._own, self._leaders = comm, own, leaders
        self._begin, self._spent = time.monotonic(), 0.0
        self._busy: set[int] = set()
        self.timed: list[Link] = []
        self._trips: list[tuple[Pair, float]] = []
        # The kernels know the job's longest round trip, and a busy process does not lengthen theirs.
        longest = comm._roster.tcp_link.round_trip if comm.transport == "tcp" else math.inf
        self._longest = float(comm.allreduce(np.array([longest]), "max")[0])

    def round_trips(self, pairs: list[Pair]) -> list[float]:
        if self._longest < FAR:
            return [self._longest] * len(pairs)
        trips = [min(trip, self._longest) for (trip,) in self._table(pairs, 1, partial(_round_trips, self._own))]
        self._trips += zip(pairs, trips, strict=True)
        return trips

    def longest_trip(self, site_of: list[int]) -> float:
        """Over MPI no kernel tells it. A busy host delays single pings, so the median between sites or hosts counts."""
        if math.isfinite(self._longest):
            return self._longest
        trips = [trip for (a, b), trip in self._trips if site_of[a] != site_of[b] or not any(site_of)]
        return statistics.median(trips or [0.0])

    def links(self, pairs: list[Pair]) -> list[Link]:
        rows = self._table(pairs, 3, lambda ranks: [link[2:] for link in probe(self._own, ranks, _EFFORT)])
        links = [Link(*pair, *row) for pair, row in zip(pairs, rows, strict=True)]
        self.timed += links
        return links

    def is_late(self) -> bool:
        return self._spent > _BUDGET

    def busy_hosts(self) -> set[int]:
        return self._busy

    def _table(self, pairs: list[Pair], columns: int, measure: Callable[[list[Pair]], Any]) -> Any:
        """A row for each pair. measure: returns the rows of the pairs in which this rank is the lower one."""
        ranks = [(self._leaders[a], self._leaders[b]) for a, b in pairs]
        table, failure = np.zeros((len(pairs), columns)), ""
        before = _waits_for_processor()
        try:
            table[[a == self._comm.rank for a, _ in ranks]] = np.reshape(measure(ranks), (-1, columns))
        except Error as error:
            failure = str(error)
            self._own._abort(failure)  # Its partners would otherwise wait for their timeout.
        # Each poll of MPI may give the processor away for a whole time slice. Over TCP, a message wakes its receiver.
        seconds, waits = _waits_for_processor() - before
        is_busy = self._comm.transport == "mpi" and seconds > _BUSY * waits
        busy = [is_busy and leader == self._comm.rank for leader in self._leaders]
        notes = [*busy, time.monotonic() - self._begin, bool(failure)]
        *shared, self._spent, has_failed = self._comm.allreduce(np.append(table, notes), "max")
        if has_failed:
            raise _ProbeFailed(failure or "a probe failed on another rank")
        self._busy.update(np.flatnonzero(shared[table.size :]).tolist())
        return np.reshape(shared[: table.size], table.shape).tolist()


def _waits_for_processor() -> np.ndarray:
    """This thread's seconds on a run queue, and the number of those waits. Zeros if the kernel does not say."""
    with suppress(OSError, ValueError):
        _, nanoseconds, waits = map(int, Path("/proc/thread-self/schedstat").read_text().split())
        return np.array([nanoseconds / 1e9, waits])
    return np.zeros(2)


def _round_trips(comm: Any, pairs: list[Pair]) -> list[float]:
    """The shortest one to each higher partner. All pairs ping at once, so their delays do not add up."""
    trips: dict[int, list[float]] = {b: [] for a, b in pairs if a == comm.rank}
    partners, message = {*trips, *(a for a, b in pairs if b == comm.rank)}, np.zeros(3)
    # A message has its sender, the lower rank's clock, and whether it is the last. The first ones only connect.
    greetings = [comm.send(np.array([comm.rank, 0.0, 0.0]), peer, wait=False) for peer in partners]
    while partners:
        # recv() from any rank would leave the wait to the engine's thread, which is slow to react on a busy host.
        sender, stamp, is_last = comm._call("recv", None, message, message, True, root=ANY_SOURCE)
        if (peer := int(sender)) in trips:
            seen = trips[peer]
            seen += [time.perf_counter() - stamp] if stamp else []
            is_last = len(seen) > 1 and (min(seen) < FAR / 4 or len(seen) * min(seen) > _PINGING)
            comm.send(np.array([comm.rank, time.perf_counter(), is_last]), peer)
        elif stamp and not is_last:
            comm.send(np.array([comm.rank, stamp, False]), peer)
        if is_last:
            partners.remove(peer)
    for work in greetings:
        work.wait()
    return [min(seen) for seen in trips.values()]
