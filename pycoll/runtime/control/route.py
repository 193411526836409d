"""Finds this machine's source address towards another host, and holds the error advice for unreachable hosts."""

import socket
from contextlib import suppress

#: The advice that ends the errors about an unreachable listener, and about two hosts that cannot reach each other.
LISTENER_REMEDIES = (
    "if that host is behind NAT or a firewall, put all hosts in one VPN and use its address there, or forward a port "
    "to it and set PYCOLL_PORT and PYCOLL_ADDRESS on it"
)
PAIR_REMEDIES = (
    "one of two hosts must accept connections from the other, so if both are behind NAT or a firewall, put all hosts "
    "in one VPN and use its addresses, or forward a port to one of the two and set PYCOLL_PORT and PYCOLL_ADDRESS on it"
)


def own_address(other: str) -> str:
    """Returns the source address towards another host, or this machine's name if no route is known."""
    return source_for(other) or socket.gethostname()


def source_for(other: str) -> str:
    """Returns this machine's source address towards a host name or address, or "" if no route is known."""
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(other, 22, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)  # This chooses a route, and sends nothing.
                return probe.getsockname()[0]
    return ""
