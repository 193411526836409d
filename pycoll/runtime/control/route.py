"""The address that this machine has on the way to another."""

import socket
from contextlib import suppress


def own_address(other: str) -> str:
    """Of the interface by which this machine reaches the other; this machine's name if no route is known."""
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(other, 22, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)  # This chooses a route, and sends nothing.
                return probe.getsockname()[0]
    return socket.gethostname()
