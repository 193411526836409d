"""Finds the sites of a new group by timing transfers between its hosts (docs/sums.md)."""

from __future__ import annotations

import os
import time
from dataclasses import replace
from typing import Any

import numpy as np

from ..bootstrap.roster import Roster, found_site
from ..environment.sites import setting_for
from ..errors import Error
from ..logger import counted, log
from .site_search import FAST_ENOUGH, find_sites
from .tournament import Pair

_SIZES = [16 << 10 << doublings for doublings in range(7)]  # bytes
_PAST_BURST = 256 << 10  # Shorter messages may pass a rate limiter at the speed of the wire.
_SLOW, _LONGEST = 0.006, 0.1  # seconds of a message beyond the round trip, and of a probe
_BUDGET, _TIMEOUT = 1.2, 20.0  # seconds after which the search only checks what it has seen, and of one message


def with_found_sites(comm: Any, roster: Roster, search: str) -> Roster:
    """Collective. search: a name that all ranks share, by which later groups of these processes reuse the result."""
    node_of = roster.node_of()
    leaders = [node_of.index(node) for node in range(max(node_of) + 1)]
    data = np.frombuffer(bytearray(os.urandom(_SIZES[-1])), np.uint8)  # Lossless compression cannot shorten it.
    try:
        site_of_node = _search(comm, leaders, data)
    except Error:
        comm.close()
        raise
    site_of = [site_of_node[node] for node in node_of]
    found_site.update(
        search=search, site=f"found {site_of[comm.rank]}", is_split=found_site["is_split"] or any(site_of)
    )
    if any(site_of) and comm.rank == 0:
        setting = setting_for(site_of, comm.hosts, [comm.world_rank(rank) for rank in range(comm.size)])
        log.warning(
            "init: slow links divide the hosts into %s; %s repeats this", counted(max(site_of) + 1, "site"), setting
        )
    peers = [peer._replace(site=f"found {site}") for peer, site in zip(roster.peers, site_of, strict=True)]
    return replace(roster, peers=peers)


def _search(comm: Any, leaders: list[int], data: np.ndarray) -> list[int]:
    """It connects pairs that the job itself may never need, so a failure only means that no sites are found."""
    begin, spent, failure = time.monotonic(), 0.0, ""

    def measure(pairs: list[Pair]) -> list[float]:
        nonlocal spent
        *rates, spent = own.allreduce(np.append(_rates(own, leaders, data, pairs), time.monotonic() - begin), "max")
        return rates

    with comm.dup() as own:  # Its connections close with it.
        own.timeout = min(own.timeout, _TIMEOUT)
        try:
            found = find_sites(len(leaders), measure, lambda: spent > _BUDGET)
        except Error as error:
            failure = str(error)
    if not comm.allreduce(np.array([bool(failure)]), "max")[0]:
        return found
    if comm.rank == 0:
        log.warning(
            "init: the search for sites failed, so name them if there are any: %s", failure or "on another rank"
        )
    return [0] * len(leaders)


def _rates(comm: Any, leaders: list[int], data: np.ndarray, pairs: list[Pair]) -> np.ndarray:
    """Those of the pairs in which this rank sends, and else 0."""
    rates = np.zeros(len(pairs))
    for i, (first, second) in enumerate(pairs):
        if comm.rank == leaders[first]:
            rates[i] = _send(comm, leaders[second], data)
        elif comm.rank == leaders[second]:
            _receive(comm, leaders[first], data)
    return rates


def _send(comm: Any, peer: int, data: np.ndarray) -> float:
    """Bytes a second. Messages double until two in a row are slow, so a slow link gets few bytes."""
    answer = np.zeros(1, np.uint8)

    def seconds_of(size: int) -> float:
        begin = time.perf_counter()
        comm.send(np.array([size]), peer)
        comm.send(data[:size], peer)
        comm.recv(answer, peer)
        return time.perf_counter() - begin

    round_trip = min(seconds_of(1), seconds_of(1))  # The first one connects.
    best, slow, end = 0.0, 0, time.perf_counter() + max(_LONGEST, 3 * round_trip)
    for size in _SIZES:
        seconds = seconds_of(size)
        slow = slow + 1 if seconds - round_trip > _SLOW else 0
        is_last = slow == 2 or time.perf_counter() + (2 * seconds if slow else 0) > end  # The next is twice as long.
        if size >= _PAST_BURST or is_last:
            best = max(best, size / seconds)
        if is_last or best >= FAST_ENOUGH:
            break
    comm.send(np.array([0]), peer)
    return best


def _receive(comm: Any, peer: int, data: np.ndarray) -> None:
    while size := int(comm.recv(np.array([0]), peer)[0]):
        comm.recv(data[:size], peer)
        comm.send(data[:1], peer)
