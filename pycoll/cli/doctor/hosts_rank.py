"""The program that `pycoll doctor --hosts` runs on each host. Its arguments are the hosts' names.

Rank 0 prints JSON: {"slow": a sentence for each slow link, "routes": a Route from the first host to each other host}.
"""

import json
import os
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ... import _core
from ...comm import Communicator, init
from ...comm.internal import disable_default_compression
from ...elastic.slowness.links import tournament
from ...elastic.slowness.odd_links import slow_links
from ...elastic.slowness.survey import survey
from ...runtime.control.route import own_address
from ...runtime.environment.settings import Settings

PINGS = 4
SECONDS = 0.5  # for measuring a link of low latency
SLOW = 0.5  # A host or a link is slow below this fraction of the others' bandwidth.
IP_MTU, IPV6_MTU = 14, 24


class End(NamedTuple):
    """One host's end of the route to another host.

    mtu: the route's MTU, or None if unknown.
    is_direct: whether the other host is reached without a router.
    buffers: the most bytes that this host's TCP buffers let a connection have in flight.
    """

    mtu: int | None
    is_direct: bool
    buffers: int


class Route(NamedTuple):
    """The measurements of the route from the first host to another.

    latency: one-way seconds.
    there, back: bytes per second to the other host, and from it.
    offset: seconds by which the other host's clock is ahead.
    """

    first: End
    other: End
    latency: float
    there: float
    back: float
    offset: float


def end_towards(address: str) -> End:
    """Returns this host's end of the route to `address`. A UDP socket selects the route without sending anything."""
    mtu, is_direct = None, False
    with suppress(OSError, UnicodeError):
        family, kind, _, _, target = socket.getaddrinfo(address, 9, type=socket.SOCK_DGRAM)[0]
        is_v4 = family == socket.AF_INET
        with socket.socket(family, kind) as routed, socket.socket(family, kind) as direct:
            routed.connect(target)
            mtu = routed.getsockopt(*((socket.IPPROTO_IP, IP_MTU) if is_v4 else (socket.IPPROTO_IPV6, IPV6_MTU)))
            direct.setsockopt(socket.SOL_SOCKET, socket.SO_DONTROUTE, 1)
            direct.connect(target)
            is_direct = is_v4  # IPv6 ignores the option.
    limits = [Path(f"/proc/sys/net/ipv4/tcp_{way}mem").read_text().split()[2] for way in "rw"]
    return End(mtu, is_direct, min(map(int, limits)))


def data_address(rank: int) -> str:
    """Returns this host's IP address on the network that carries the ranks' data. "" on rank 0 means MASTER_ADDR.

    Host names are of no use here, since other hosts may be unable to resolve the name that a host has for itself.
    """
    settings = Settings.from_environment()
    if interfaces := settings.interface or ",".join(settings.interfaces):
        return _core.own_hosts(interfaces)[0]
    return own_address(os.environ["MASTER_ADDR"]) if rank else ""


def clock_offset(comm: Communicator, peer: int) -> float:
    """Returns on rank 0 the seconds by which the clock of `peer` is ahead, measured in the fastest round trip."""
    peer_time, trips = np.zeros(1), []
    for _ in range(PINGS):
        if comm.rank == peer:
            comm.recv(peer_time, 0)
            comm.send(np.array([time.time()]), 0)
            continue
        begin = time.time()
        comm.send(peer_time, peer)
        comm.recv(peer_time, peer)
        end = time.time()
        trips.append((end - begin, peer_time[0] - (begin + end) / 2))
    return float(min(trips)[1]) if trips else 0.0


def main(names: list[str]) -> None:
    with init(timeout=60) as comm:
        disable_default_compression(comm)
        # All pairs are measured, or the first host's slow uplink would look like slow downlinks of the others.
        rounds = list(tournament(range(comm.size)))
        links, slow = survey(comm, rounds, SECONDS, lambda found: slow_links(found, SLOW, lambda i: f"host {names[i]}"))
        addresses = comm.allgather_object(data_address(comm.rank))
        ends = comm.allgather_object(tuple(end_towards(addresses[0] or os.environ["MASTER_ADDR"])))
        routes = []
        for first, peer, *figures in sorted(links):
            if first == 0:
                comm.barrier()
                offset = clock_offset(comm, peer) if comm.rank in (0, peer) else 0.0
                if comm.rank == 0:
                    routes.append([end_towards(addresses[peer]), ends[peer], *figures, offset])
        if comm.rank == 0:
            print(json.dumps({"slow": slow, "routes": routes}))


if __name__ == "__main__":
    main(sys.argv[1:])
