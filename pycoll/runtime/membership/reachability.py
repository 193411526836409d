"""The messages by which newcomers and members learn who can reach whom, and who can be admitted together.

Two hosts reach each other if either can dial the other, as for the TCP transport. Hosts are named by own_host().
reachability_client.py is a newcomer's side, and reachability_server.py a member's.
"""

import json
from collections.abc import Iterable, Sequence
from typing import NamedTuple

PEERS = b"peers "  # begins a message with Peers


class Peers(NamedTuple):
    """The hosts that a newcomer has to probe.

    members: by host id, the description of each member host for messages, and its addresses.
    newcomers: by host id, the addresses of the hosts that have only newcomers.
    interval: the seconds between heartbeats.
    """

    members: dict[str, tuple[str, Sequence[str]]]
    newcomers: dict[str, Sequence[str]]
    interval: float


class Report(NamedTuple):
    """A newcomer's periodic report of the hosts that it can reach, sent to the member that it has contacted."""

    host: str
    addresses: Sequence[str]  # where it takes probes
    dialed: Sequence[str]  # hosts that answer its probes, and its own
    heard: Sequence[str]  # hosts whose probes arrive
    was_cut_off: bool  # It has had an outage since its last attempt to join.

    @classmethod
    def parse(cls, body: bytes) -> Report:
        """Parses a newcomer's JSON report.

        Raises ValueError if it is malformed, which closes the newcomer's connection instead of failing the members'
        grow().
        """
        match json.loads(body):
            case [str(host), list(addresses), list(dialed), list(heard), bool(was_cut_off)]:
                if all(isinstance(each, str) for each in addresses + dialed + heard):
                    return cls(host, addresses, dialed, heard, was_cut_off)
        raise ValueError("it sent a malformed reachability report")


class Status(NamedTuple):
    """Which hosts a newcomer can reach. All members learn this in grow()."""

    host: str = ""
    addresses: Sequence[str] = ()
    is_ready: bool = False  # It reaches all members.
    undialed: Sequence[str] = ()  # members' hosts that have to dial it
    others: Sequence[str] = ()  # the other hosts that it reaches
    has_new_host: bool = False  # No member is there.


def connected(indices: Iterable[int], statuses: Sequence[Status]) -> list[int]:
    """Returns a subset of `indices` (into `statuses`) whose newcomers can all reach each other.

    Of two newcomers that cannot reach each other, the earlier one is kept.
    """
    pairs = {frozenset((status.host, other)) for status in statuses for other in status.others}
    kept: list[int] = []
    hosts: set[str] = set()
    for index in indices:
        if statuses[index].has_new_host and (host := statuses[index].host) not in hosts:
            if any(frozenset((host, other)) not in pairs for other in hosts):
                continue
            hosts.add(host)
        kept.append(index)
    return kept
