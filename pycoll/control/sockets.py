"""Addresses and sockets of control ports."""

from __future__ import annotations

import ipaddress
import socket
import struct
from contextlib import ExitStack

LOOPBACK = "127.0.0.1"


def is_loopback(host: str) -> bool:
    """By its spelling alone: a machine's own name may resolve to a loopback address there, and nowhere else."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def bind(host: str = "", port: int = 0) -> socket.socket:
    """A TCP socket that does not listen yet. host: a numeric address; "" is all interfaces. Raises OSError."""
    dual = not host and socket.has_dualstack_ipv6()
    with ExitStack() as failure:
        bound = failure.enter_context(socket.socket(socket.AF_INET6 if dual or ":" in host else socket.AF_INET))
        if dual:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        if port:  # Connections of an earlier listener may linger.
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((LOOPBACK if host == "localhost" else host, port))
        failure.pop_all()
    return bound


def bind_local(name: str) -> socket.socket:
    """A Unix socket in the abstract namespace, whose name goes when the process does. Raises OSError."""
    with ExitStack() as failure:
        bound = failure.enter_context(socket.socket(socket.AF_UNIX))
        bound.bind(f"\0{name}")
        failure.pop_all()
    return bound


def free_port() -> int:
    with bind() as probe:
        return probe.getsockname()[1]


def key_socket_of(port: int) -> str:
    """The name of the Unix socket at which the user of a job gets the key of that TCP port."""
    return f"pycoll-key-{port}"


def user_of(connected: socket.socket) -> int:
    """Of the process at the other end of a Unix socket."""
    return struct.unpack("3I", connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1]
