"""Addresses and sockets of control ports."""

import errno
import ipaddress
import os
import resource
import socket
import struct
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

LOOPBACK = "127.0.0.1"
_PORT_ATTEMPTS = 16  # A port that is free at one address may be taken at another.
_PORTS_ABOVE_EPHEMERAL = range(61000, 65000)  # Linux hands out ports up to 60999 by default.


def is_loopback(host: str) -> bool:
    """Whether a host is a loopback address, judged by its spelling alone.

    Names are not resolved, since a machine's own name may resolve to a loopback address on that machine only.
    """
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_near(connected: socket.socket) -> bool:
    """Whether a socket's packets stay on this machine. Raises OSError."""
    if connected.family == socket.AF_UNIX:
        return True
    host = connected.getpeername()[0]
    return host == connected.getsockname()[0] or is_loopback(host.removeprefix("::ffff:"))


def bind(host: str = "", port: int = 0) -> socket.socket:
    """Returns a bound TCP socket that does not listen yet. Raises OSError.

    host: a numeric address, or "" for all interfaces. port: 0 lets the system choose.
    """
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


def bind_each(hosts: Sequence[str]) -> list[socket.socket]:
    """Binds the same ephemeral port on each of these local addresses, and returns the sockets.

    Addresses that cannot be bound are skipped. Raises OSError if none can be.
    """
    for _ in range(_PORT_ATTEMPTS):
        bound: list[socket.socket] = []
        failures: list[OSError] = []
        for host in dict.fromkeys(hosts):
            try:
                bound.append(bind(host, bound[0].getsockname()[1] if bound else 0))
            except OSError as error:  # An IPv6 address is listed before it is confirmed.
                failures.append(error)
        if bound and all(error.errno != errno.EADDRINUSE for error in failures):
            return bound
        for each in bound:
            each.close()
    raise failures[-1]


def bind_local(name: str) -> socket.socket:
    """Returns a Unix socket bound to `name` in the abstract namespace, which leaves no file behind. Raises OSError."""
    with ExitStack() as failure:
        bound = failure.enter_context(socket.socket(socket.AF_UNIX))
        bound.bind(f"\0{name}")
        failure.pop_all()
    return bound


def free_port() -> int:
    """Returns a free TCP port, which the kernel will not assign to another socket for a minute.

    A connection in TIME_WAIT reserves the port, so there is nothing to close, and any process can listen on it. The
    listener needs SO_REUSEADDR, which bind() sets.
    """
    with bind() as probe:
        port = probe.getsockname()[1]
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.settimeout(1)
        probe.listen()
        with suppress(OSError), socket.create_connection((LOOPBACK, port), 1):  # Loopback may be down.
            probe.accept()[0].close()  # The end that closes first is the one that lingers.
        return port


def master_port(host: str) -> int:
    """Returns a free port to use as MASTER_PORT for a job whose rank 0 is at `host`.

    The port cannot be reserved, since the job's program may bind it without SO_REUSEADDR. So for a loopback host, where
    no firewall matters, it is chosen above the ephemeral ports, and differs between concurrent launchers.
    """
    with suppress(OSError):
        own = os.getpid() + 1009 * Path("/proc/self/ns/pid").stat().st_ino
        for turn in range(8 if is_loopback(host) else 0):
            with suppress(OSError), socket.socket() as probe:
                probe.bind(("", port := _PORTS_ABOVE_EPHEMERAL[(own + 499 * turn) % len(_PORTS_ABOVE_EPHEMERAL)]))
                return port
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
    """Returns the name of the Unix socket at which processes of the same user can fetch a listener's key.

    port: the listener's TCP port. inner: its name, if it is behind a shared port.
    """
    return f"pycoll-key-{port}" + f"-{inner}" * bool(inner)


def inner_socket_of(port: int, inner: str) -> str:
    """Returns the name of the Unix socket through which a shared port passes connections to the listener `inner`."""
    return f"pycoll-port-{port}-{inner}"


def call_local(name: str, seconds: float) -> socket.socket:
    """Connects to the abstract Unix socket `name`, and returns the connection with a timeout of `seconds`.

    Raises OSError, also if the listener belongs to another user.
    """
    with ExitStack() as failure:
        local = failure.enter_context(socket.socket(socket.AF_UNIX))
        local.settimeout(seconds)
        local.connect(f"\0{name}")
        if user_of(local) != os.geteuid():
            raise ConnectionRefusedError("no process of this user listens there")
        failure.pop_all()
    return local


def send_socket(local: socket.socket, passed: socket.socket, head: bytes = b"") -> None:
    """Passes a socket over a Unix socket, with the few bytes that were read from it. Raises OSError."""
    socket.send_fds(local, [b"+" + head], [passed.fileno()])


def receive_socket(local: socket.socket) -> tuple[socket.socket, bytes]:
    """Returns the socket and the bytes that send_socket() has sent. Raises OSError."""
    data, extras, _, _ = local.recvmsg(64, socket.CMSG_LEN(4), socket.MSG_CMSG_CLOEXEC)
    if data and not extras:  # The kernel drops a descriptor for which there is no room.
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    if not data:
        raise ConnectionResetError("the other end has passed no socket")
    return socket.socket(fileno=struct.unpack("i", extras[0][2])[0]), data[1:]


def allow_descriptors(more: int) -> int:
    """Increases the soft limit on file descriptors, within the hard limit, to make room for `more` new descriptors.

    Returns how many of them the hard limit still does not allow.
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
    """Returns the user id of the process at the other end of a Unix socket."""
    return struct.unpack("3I", connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1]
