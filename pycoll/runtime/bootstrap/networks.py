"""Finds a host's addresses on the job's network, which is the one that the user named or that of the rendezvous.

Every rank announces its own host's addresses, and then chooses which address of each other rank to try first. Host
names are resolved by the connecting side, since a host may resolve its own name differently, such as to 127.0.1.1 on
Debian.

A rank is contacted at its PYCOLL_ADDRESS or PYCOLL_INTERFACE, or else at the address by which it reached the
rendezvous. If only one of two hosts has such a variable, it connects to the other over that network too.
"""

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from ... import _core
from ...errors import Error
from ..control.dial import resolve
from ..control.route import source_for
from ..control.sockets import is_loopback
from ..environment import variables
from ..environment.settings import Settings
from ..security.key import split_address

_LOOKUP_TIMEOUT = 6.0  # seconds for a name; a resolver turns to its second server after five


class Announcement(NamedTuple):
    """The addresses that a rank announces for its host. All addresses are numeric."""

    hosts: Sequence[str] = ()  # addresses at which it listens
    interfaces: int = 0  # how many interfaces the user named
    external: Sequence[str] = ()  # addresses from PYCOLL_ADDRESS
    targets: Sequence[str] = ()  # destination addresses by which it reaches the rendezvous
    sources: Sequence[str] = ()  # source addresses of those routes


def announce(settings: Settings, names: Sequence[str], hosts: Sequence[str], external: Sequence[str]) -> Announcement:
    """Returns the addresses that this rank announces to the other ranks.

    names: the rendezvous's host names, as in Rendezvous.hosts.
    hosts: the addresses at which this rank listens.
    external: its addresses from PYCOLL_ADDRESS.
    """
    interfaces = settings.interface.split(",") if settings.interface else settings.interfaces
    routes = _routes_to(names, settings)
    return Announcement(hosts, len(interfaces), external, list(routes), list(dict.fromkeys(routes.values())))


def named_hosts(own: Announcement, peers: Mapping[int, Announcement], first: Collection[int]) -> dict[int, list[str]]:
    """Returns, for each peer, its addresses on the job's network, which are to be tried first.

    A peer's external addresses (PYCOLL_ADDRESS) are not included. If a peer has neither kind, any of its addresses may
    be used.

    own: this rank's announcement.
    peers: the announcements of the ranks on other hosts, by rank.
    first: the ranks on rank 0's host. A rendezvous address that no rank has is assumed to be forwarded to that host, as
        a cloud's public address is.
    """
    known = {*own.hosts, *(host for peer in peers.values() for host in (*peer.hosts, *peer.external))}
    forwarded, source = [host for host in own.targets if host not in known], cache(source_for)
    return {rank: _named_hosts(own, peer, forwarded if rank in first else [], source) for rank, peer in peers.items()}


def _named_hosts(
    own: Announcement, peer: Announcement, forwarded: list[str], source: Callable[[str], str]
) -> list[str]:
    if peer.external:  # Many routers do not lead their own external address back inside.
        shares_router = not set(own.external).isdisjoint(peer.external)
        return [host for host in peer.hosts if shares_router and host not in own.hosts]
    if peer.interfaces or own.interfaces > 1:
        return []
    named = [host for host in _foreign_targets(own) if host in peer.hosts] or _with_ipv6_scope(peer.sources, own)
    if forwarded:
        named = [*(named or peer.hosts[:1]), *forwarded]
    if chosen := own.external or (own.hosts if own.interfaces else ()):  # The user's choice here holds for the pair.
        routed = [host for host in (*named, *peer.hosts) if source(host) in chosen]
        return [host for host in named if host in routed] or routed[:1] or named
    return named


def own_host(own: Announcement, others: Iterable[Announcement]) -> str:
    """Returns this host's address on the job's network, or "" if unknown. others: the other hosts' announcements."""
    reached = [host for other in others for host in _foreign_targets(other)]
    return next((host for host in (*reached, *own.sources) if host in own.hosts), "")


def own_host_alone(settings: Settings) -> str:
    """Returns this host's address on the job's network, like own_host(), before any other host is known."""
    names = [*contacted(settings), *([settings.job.host] if settings.job else [])]
    return own_host(announce(settings, names, _core.own_hosts(""), ()), ())


def contacted(settings: Settings) -> list[str]:
    """Returns a list with the host of the first address in `settings.join`, or an empty list if there is none."""
    return [split_address(each)[1].partition("/")[0].rpartition(":")[0].strip("[]") for each in settings.join[:1]]


def _routes_to(names: Sequence[str], settings: Settings) -> dict[str, str]:
    """Resolves the rendezvous host, and maps each of its addresses to this host's source address, IPv4 first.

    It uses the first of `names` that has a non-loopback route. Without names it uses MASTER_ADDR, which launchers also
    set when the rendezvous is by MPI or by a file.
    """
    own, deadline = _core.own_hosts(""), time.monotonic() + min(_LOOKUP_TIMEOUT, settings.timeout / 4)
    for name in filter(None, names or [variables.text("MASTER_ADDR")]):
        with suppress(OSError, ValueError, Error):
            targets = sorted(
                [name] if "%" in name else resolve(f"{name}:0", deadline), key=lambda host: (":" in host, host)
            )
            # The source for a secondary address of this host would be the primary one.
            sources = {target: target if target in own else source_for(target) for target in targets}
            if routes := {target: source for target, source in sources.items() if source and not is_loopback(source)}:
                return routes
    return {}


def _foreign_targets(rank: Announcement) -> list[str]:
    """Returns the addresses by which a rank reaches the rendezvous, except those that its own host has.

    A host's own name may resolve to all its addresses, and some of those exist on other hosts too, such as the address
    of Docker's bridge.
    """
    return [host for host in rank.targets if host not in rank.hosts]


def _with_ipv6_scope(hosts: Sequence[str], own: Announcement) -> list[str]:
    """Scopes link-local IPv6 addresses to the interface that leads to the rendezvous, as in fe80::1%eth1."""
    scopes = [target.partition("%")[2] for target in own.targets if "%" in target]
    scoped = [f"{host}%{scope}" for host in hosts if host.startswith("fe80:") for scope in scopes]
    return scoped + [host for host in hosts if not host.startswith("fe80:")]
