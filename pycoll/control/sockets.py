"""Addresses and sockets of control ports."""

from __future__ import annotations

import errno
import ipaddress
import os
import resource
import socket
import struct
from contextlib import ExitStack, suppress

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


def is_own(host: str) -> bool:
    """Whether a name or an address leads to this machine. The lookup has the resolver's own timeout."""
    with suppress(OSError, UnicodeError):
        for family, _, _, _, place in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family) as probe:
                probe.bind(place)
                return True
    return False


def key_socket_of(port: int, inner: str = "") -> str:
    """The name of the Unix socket at which the user of a job gets the key of that TCP port, or of a listener there."""
    return f"pycoll-key-{port}" + f"-{inner}" * bool(inner)


def inner_socket_of(port: int, inner: str) -> str:
    """The name of the Unix socket at which an inner listener takes the callers of a shared port."""
    return f"pycoll-port-{port}-{inner}"


def call_local(name: str, seconds: float) -> socket.socket:
    """Connected to a Unix socket of this user. seconds: its timeout. Raises OSError."""
    with ExitStack() as failure:
        local = failure.enter_context(socket.socket(socket.AF_UNIX))
        local.settimeout(seconds)
        local.connect(f"\0{name}")
        if user_of(local) != os.geteuid():
            raise ConnectionRefusedError("no process of this user listens there")
        failure.pop_all()
    return local


def send_socket(local: socket.socket, passed: socket.socket, head: bytes = b"") -> None:
    """Over a Unix socket, with the few bytes that were read from it. Raises OSError."""
    socket.send_fds(local, [b"+" + head], [passed.fileno()])


def receive_socket(local: socket.socket) -> tuple[socket.socket, bytes]:
    """What send_socket() has sent. Raises OSError."""
    data, extras, _, _ = local.recvmsg(64, socket.CMSG_LEN(4), socket.MSG_CMSG_CLOEXEC)
    if data and not extras:  # The kernel drops a descriptor for which there is no room.
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    if not data:
        raise ConnectionResetError("the other end has passed no socket")
    return socket.socket(fileno=struct.unpack("i", extras[0][2])[0]), data[1:]


def allow_descriptors(more: int) -> int:
    """Raises the soft limit, as far as the hard one allows, so that this process can open so many more.

    Returns how many of them it cannot open.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    used, is_known = soft, False
    with suppress(OSError):
        used, is_known = len(os.listdir("/proc/self/fd")), True  # noqa: PTH208
    if 0 <= soft < used + more:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (used + more if hard < 0 else min(used + more, hard), hard))
    return max((used if is_known else 0) + more - hard, 0) if hard >= 0 else 0


def user_of(connected: socket.socket) -> int:
    """Of the process at the other end of a Unix socket."""
    return struct.unpack("3I", connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1]
