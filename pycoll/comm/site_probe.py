"""Times the links between a new group's hosts, to find its sites (sets of well-connected hosts) and link speed."""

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

_PROBE_EFFORT = Effort(seconds=0.06, limit=0.4, enough=FAST_ENOUGH)
_PING_SECONDS = 0.25  # A pair counts as far once it has seemed so for this many seconds.
_BUSY_WAIT_SECONDS = 1e-3  # A host is busy if its rank's mean wait for the processor is longer.
_SEARCH_SECONDS, _MESSAGE_TIMEOUT = 10.0, 20.0  # These limit the whole search, and the wait for one message.


def with_found_sites(comm: Any, roster: Roster, search: str) -> Roster:
    """Detects the sites, and returns a copy of the roster with each rank's site and the link's speed. Collective.

    search: an id of this search, the same on all ranks, under which later groups of these processes reuse the result.
    """
    node_of = roster.node_of()
    try:
        found, speed = _search(comm, [node_of.index(node) for node in range(max(node_of) + 1)])
    except Error:
        comm.close()
        raise
    site_of = [found.site_of[node] for node in node_of]
    found_site.update(search=search, site=f"found {site_of[comm.rank]}", speedup=found.speedup if any(site_of) else 0)
    found_site["is_split"] |= any(site_of)
    if found.failure_reason and comm.rank == 0:
        log.warning(
            "init: the search for sites gave up, so name each host's site with PYCOLL_SITE: %s", found.failure_reason
        )
    if any(site_of) and comm.rank == 0:
        setting = setting_for(site_of, comm.hosts, [comm.world_rank(rank) for rank in range(comm.size)], found.speedup)
        log.warning(
            "init: slow links divide the hosts into %s; %s repeats this", counted(max(site_of) + 1, "site"), setting
        )
    peers = [peer._replace(site=f"found {site}") for peer, site in zip(roster.peers, site_of, strict=True)]
    return replace(roster, peers=peers, found_speedup=found.speedup, speed=speed)


class _ProbeFailed(Exception):
    """A measurement has failed on some rank. All ranks raise this in the same step."""


def _search(comm: Any, leaders: list[int]) -> tuple[Found, LinkSpeed]:
    """Returns the sites and the link's speed, as measured on a temporary communicator.

    The search connects pairs that the job itself may never need, so a failure only means that no sites are found.
    """
    with comm._derive(range(comm.size)) as probe_comm:  # Its connections close with it.
        probe_comm.timeout = min(comm.timeout / 2, _MESSAGE_TIMEOUT)
        network = _Network(comm, probe_comm, leaders)
        try:
            found = find_sites(len(leaders), network)
        except _ProbeFailed as failure:
            found = Found([0] * len(leaders), failure_reason=str(failure))
    return found, speed_of(network.timed, found.site_of, network.longest_trip(found.site_of))


class _Network:
    """Measures the links between hosts for find_sites().

    Each host's first rank measures over `probe_comm`. The results are exchanged over `comm`, which still works if
    `probe_comm` fails.
    """

    def __init__(self, comm: Any, probe_comm: Any, leaders: list[int]) -> None:
        self._comm, self._probe_comm, self._host_leader_ranks = comm, probe_comm, leaders
        self._begin, self._elapsed_seconds = time.monotonic(), 0.0
        self._busy_hosts: set[int] = set()
        self.timed: list[Link] = []
        self._measured_round_trips: list[tuple[Pair, float]] = []
        # The kernels know the round trips of the control connections, and a busy process does not lengthen theirs.
        self._link: Any = comm._roster.tcp_link if comm.transport == "tcp" else None
        self._longest_trip = math.inf
        if self._link:
            gathered = comm.allgather(np.array([self._link.round_trip, self._link.rank])).reshape(-1, 2)
            self._longest_trip, self._tcp_link_ranks = float(gathered[:, 0].max()), gathered[:, 1].astype(int).tolist()

    def round_trips(self, pairs: list[Pair]) -> list[float]:
        if self._longest_trip < FAR:
            return [self._longest_trip] * len(pairs)
        trips = self._measure_round_trips(self._kernel_round_trips, pairs) if self._link else {}
        if unknown := [pair for pair in pairs if not trips.get(pair)]:
            trips |= self._measure_round_trips(partial(_round_trips, self._probe_comm), unknown)
        self._measured_round_trips += trips.items()
        return [trips[pair] for pair in pairs]

    def longest_trip(self, site_of: list[int]) -> float:
        """Returns the longest TCP round-trip time that the hosts' kernels report.

        Over MPI the kernels report none, so it returns the median ping time between sites, or between hosts if there is
        one site. The median is used because a busy host delays single pings.
        """
        if math.isfinite(self._longest_trip):
            return self._longest_trip
        trips = [trip for (a, b), trip in self._measured_round_trips if site_of[a] != site_of[b] or not any(site_of)]
        return statistics.median(trips or [0.0])

    def links(self, pairs: list[Pair]) -> list[Link]:
        rows = self._measure_pairs(pairs, 3, partial(_measure_latencies_and_rates, self._probe_comm))
        links = [Link(*pair, *row) for pair, row in zip(pairs, rows, strict=True)]
        self.timed += links
        return links

    def is_late(self) -> bool:
        return self._elapsed_seconds > _SEARCH_SECONDS

    def busy_hosts(self) -> set[int]:
        return self._busy_hosts

    def _measure_round_trips(
        self, measure: Callable[[list[Pair]], list[float]], pairs: list[Pair]
    ) -> dict[Pair, float]:
        rows = self._measure_pairs(pairs, 1, measure)
        return {pair: min(trip, self._longest_trip) for pair, (trip,) in zip(pairs, rows, strict=True)}

    def _kernel_round_trips(self, pairs: list[Pair]) -> list[float]:
        """Returns the kernel's TCP round-trip time for each pair in which this rank is the lower one.

        The time is 0 for a pair without a direct control connection.
        """
        if partners := [self._tcp_link_ranks[b] for a, b in pairs if a == self._comm.rank]:
            self._link.ping()  # On a slow link, the earlier samples have queued behind the handshakes.
            time.sleep(self._longest_trip)
        return [self._link.round_trip_to(partner) for partner in partners]

    def _measure_pairs(self, pairs: list[Pair], columns: int, measure: Callable[[list[Pair]], Any]) -> Any:
        """Measures pairs of hosts, and returns `columns` values for each pair, the same on all ranks. Collective.

        measure: given the pairs as ranks, returns the values of those pairs in which this rank is the lower one.
        """
        ranks = [(self._host_leader_ranks[a], self._host_leader_ranks[b]) for a, b in pairs]
        table, failure = np.zeros((len(pairs), columns)), ""
        before = _run_queue_waits()
        try:
            table[[a == self._comm.rank for a, _ in ranks]] = np.reshape(measure(ranks), (-1, columns))
        except Error as error:
            failure = str(error)
            self._probe_comm._abort(failure)  # Its partners would otherwise wait for their timeout.
        # Each poll of MPI may give the processor away for a whole time slice. Over TCP, a message wakes its receiver.
        seconds, waits = _run_queue_waits() - before
        is_busy = self._comm.transport == "mpi" and seconds > _BUSY_WAIT_SECONDS * waits
        busy = [is_busy and leader == self._comm.rank for leader in self._host_leader_ranks]
        notes = [*busy, time.monotonic() - self._begin, bool(failure)]
        *shared, self._elapsed_seconds, has_failed = self._comm.allreduce(np.append(table, notes), "max")
        if has_failed:
            raise _ProbeFailed(failure or "a probe failed on another rank")
        self._busy_hosts.update(np.flatnonzero(shared[table.size :]).tolist())
        return np.reshape(shared[: table.size], table.shape).tolist()


def _run_queue_waits() -> np.ndarray:
    """Returns this thread's seconds on a run queue and its number of waits, or zeros if the kernel reports none."""
    with suppress(OSError, ValueError):
        _, nanoseconds, waits = map(int, Path("/proc/thread-self/schedstat").read_text().split())
        return np.array([nanoseconds / 1e9, waits])
    return np.zeros(2)


def _connect(comm: Any, pairs: list[Pair]) -> set[int]:
    """Opens connections in both directions to all ranks paired with this rank, at once. Returns those ranks."""
    partners = {a + b - comm.rank for a, b in pairs if comm.rank in (a, b)}
    greetings = [comm.send(np.zeros(1), peer, wait=False) for peer in partners]
    for peer in partners:
        comm.recv(np.zeros(1), peer)
    for work in greetings:
        work.wait()
    return partners


def _measure_latencies_and_rates(comm: Any, pairs: list[Pair]) -> list[tuple[float, ...]]:
    _connect(comm, pairs)
    return [link[2:] for link in probe(comm, pairs, _PROBE_EFFORT)]


def _round_trips(comm: Any, pairs: list[Pair]) -> list[float]:
    """Pings each pair in which this rank is the lower one, and returns each pair's shortest round-trip time.

    All pairs ping at once, so their delays do not add up.
    """
    trips: dict[int, list[float]] = {b: [] for a, b in pairs if a == comm.rank}
    partners, message = _connect(comm, pairs), np.zeros(3)
    for peer in trips:  # A message has its sender, the lower rank's clock, and whether it is the last.
        comm.send(np.array([comm.rank, time.perf_counter(), False]), peer)
    while partners:
        # recv() from any rank would leave the wait to the engine's thread, which is slow to react on a busy host.
        sender, stamp, is_last = comm._call("recv", None, message, message, True, root=ANY_SOURCE)
        if (peer := int(sender)) in trips:
            samples = trips[peer]
            samples.append(time.perf_counter() - stamp)
            is_last = len(samples) > 1 and (min(samples) < FAR / 4 or len(samples) * min(samples) > _PING_SECONDS)
            comm.send(np.array([comm.rank, time.perf_counter(), is_last]), peer)
        elif not is_last:
            comm.send(np.array([comm.rank, stamp, False]), peer)
        if is_last:
            partners.remove(peer)
    return [min(samples) for samples in trips.values()]
