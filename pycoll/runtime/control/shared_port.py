"""One TCP port for all listeners of a process, or of several processes of one user. See docs/reference/launching.md.

Those processes all have the listening socket, so none depends on another. The process that accepts a connection reads
its first bytes, which name a listener behind the port (an "inner listener"), and passes the descriptor to that
listener's Unix socket. No bytes are relayed.
"""

import errno
import secrets
import socket
import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple, Protocol

from ... import _core
from ...base.threads import PerProcess
from ...errors import TransportError
from .connection import HEAD_BYTES, inner_named, is_prefix, is_rank, may_begin, prefix_of
from .server import Acceptor, Inner
from .sockets import LOOPBACK, bind, bind_local, call_local, inner_socket_of, receive_socket, send_socket

_MOST_SHARERS = 256  # the most processes that offer one port's socket to others
_SHARER_TIMEOUT = 0.5  # seconds for one of them to pass the socket
_OPEN_TIMEOUT = 3.0  # seconds for a port to become free, or for its process to offer it
_JOIN_LISTENERS = 16  # join listeners that are tried for a newcomer that names none


class Ports(Protocol):
    """The fields of environment.ports.PortSettings that this module needs."""

    @property
    def ports(self) -> range: ...
    @property
    def host(self) -> str: ...
    @property
    def shift(self) -> int: ...
    @property
    def interface(self) -> str: ...


class SharedPort:
    """A listening TCP port that routes each connection to one of several named ("inner") listeners.

    It stays open until the process ends.

    Attributes:
        hosts, port: the numeric addresses and the port to which other machines connect.
        local: the (host, port) to which this machine connects.
        inner_hosts: this machine's own addresses at which it listens, with the port of `local`.
    """

    def __init__(self, settings: Ports, listening: socket.socket, hosts: list[str]) -> None:
        self._listening_socket, self._inner_port = listening, listening.getsockname()[1]
        self.hosts, self.port = hosts, self._inner_port + settings.shift
        self.local = _bound_host(settings) or LOOPBACK, self._inner_port
        self.inner_hosts = [self.local[0]] if settings.interface else _core.own_hosts("")
        self._external_host = settings.host
        for number in range(_MOST_SHARERS):
            with suppress(OSError):  # Another process has this number.
                Acceptor(bind_local(_sharer_socket_name(self._inner_port, number)), self._pass_listening_socket)
                break
        Acceptor(listening, self._route)

    def inner(self, name: str | None = None) -> Inner:
        """Binds the endpoint for a Listener behind this port. Raises OSError if the name is taken.

        name: at most 8 letters and digits; "" is the rendezvous listener, and None picks a random name.
        """
        name = secrets.token_hex(4) if name is None else name
        return Inner(bind_local(inner_socket_of(self._inner_port, name)), self._inner_port, name)

    def address(self, name: str, preferred: str = "") -> str:
        """Returns the address of the listener `name` behind this port, for dial().

        preferred: which of this machine's addresses to use, unless PYCOLL_ADDRESS gives an external one.
        """
        host = self._external_host or (preferred if preferred in self.inner_hosts else self.hosts[0])
        return f"{host}:{self.port}/{name}"

    def addresses(self, name: str) -> list[str]:
        """Returns all numeric addresses of the listener `name` behind this port, the external ones first.

        The machine's internal addresses are included, since hosts behind the same router may need them.
        """
        places = [*((host, self.port) for host in self.hosts), *((host, self._inner_port) for host in self.inner_hosts)]
        return [f"{host}:{port}/{name}" for host, port in dict.fromkeys(places)]

    def _pass_listening_socket(self, sharer: socket.socket, _: bytearray) -> None:
        send_socket(sharer, self._listening_socket)

    def _route(self, caller: socket.socket, head: bytearray) -> None:
        while len(head) < HEAD_BYTES:
            head += (more := caller.recv(HEAD_BYTES - len(head)))
            if not more or not may_begin(head):
                return
        if is_rank(head):
            names = [""]
        elif is_prefix(head):
            names, head = [inner_named(head)], bytearray()
        else:
            names = [join_name(number) for number in range(_JOIN_LISTENERS)]
        for name in names:
            with suppress(ConnectionError), call_local(inner_socket_of(self._inner_port, name), 0) as inner:
                send_socket(inner, caller, bytes(head))
                return


def join_name(number: int) -> str:
    return f"join{number}"


def _sharer_socket_name(port: int, number: int) -> str:
    return f"pycoll-sharer-{port}-{number}"


# ---- The ports of this process


class _PortRegistry:
    def __init__(self) -> None:
        self.open: dict[int, SharedPort] = {}  # by the port on this machine
        self.own: dict[Ports, SharedPort] = {}
        self.hosts: dict[Ports, list[str]] = {}  # the announced addresses


_ports: PerProcess[_PortRegistry] = PerProcess(lambda _: None)  # The control server closes a fork's sockets.


def shared_port(settings: Ports) -> SharedPort:
    """Returns this process's shared port, which is opened on first use.

    That is the first free port of the range, or else one that another process of the same user has open. Raises
    TransportError if there is neither.
    """
    ports = _ports.get(_PortRegistry)
    if settings not in ports.own:
        deadline = time.monotonic() + _OPEN_TIMEOUT
        while True:
            try:
                ports.own[settings] = _open(settings, settings.ports)
                break
            except TransportError:
                raise
            except OSError as error:
                if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                    first, last = settings.ports[0], settings.ports[-1]
                    raise TransportError(
                        f"init: host {socket.gethostname()} cannot listen on port "
                        f"{first}{f'-{last}' * (last > first)}: {error.strerror}; wanted a port in PYCOLL_PORT that "
                        "is free, or that this user's ranks have"
                    ) from None
                time.sleep(0.05)
    return ports.own[settings]


def shared_port_at(settings: Ports, port: int) -> SharedPort | None:
    """Opens the shared port whose external or internal number is `port`, or returns None if that is not in `settings`.

    Raises OSError if the port can be neither bound nor shared with another process of this user.
    """
    for inner in (port - settings.shift, port):
        if inner in settings.ports:
            return _open(settings, range(inner, inner + 1))
    return None


def announced_hosts(settings: Ports) -> list[str]:
    """Returns the numeric addresses at which other machines reach the shared port, and records them for shortcut().

    Raises TransportError if the host in PYCOLL_ADDRESS cannot be resolved.
    """
    known = _ports.get(_PortRegistry).hosts
    if settings not in known and not settings.host:
        known[settings] = _core.own_hosts(settings.interface)
    elif settings not in known:
        try:
            found = socket.getaddrinfo(settings.host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            raise TransportError(
                f"init: PYCOLL_ADDRESS names {settings.host}, which host {socket.gethostname()} cannot resolve: {error}"
            ) from None
        known[settings] = list(dict.fromkeys(str(place[0]) for *_, place in found))
    return known[settings]


def shortcut(family: int, place: Any) -> tuple[int, Any]:
    """Maps this machine's own external socket address to its local one, and returns any other address unchanged.

    Many routers do not route their external address back inside.
    """
    for settings, hosts in list(_ports.made.hosts.items()) if _ports.made else ():
        if settings.host and place[0] in hosts and place[1] - settings.shift in settings.ports:
            host = _bound_host(settings) or LOOPBACK
            return socket.AF_INET6 if ":" in host else socket.AF_INET, (host, place[1] - settings.shift)
    return family, place


def _bound_host(settings: Ports) -> str:
    return _core.own_hosts(settings.interface)[0] if settings.interface else ""


def _open(settings: Ports, candidates: range) -> SharedPort:
    known, hosts = _ports.get(_PortRegistry).open, announced_hosts(settings)
    if own := next((each for port, each in known.items() if port in candidates), None):
        return own
    for obtain in (lambda port: _listen(_bound_host(settings), port), _get_shared_socket):
        for port in candidates:
            if listening := obtain(port):
                shared = SharedPort(settings, listening, hosts)
                return known.setdefault(shared.local[1], shared)
    raise OSError(errno.EADDRINUSE, "Address already in use")


def _listen(host: str, port: int) -> socket.socket | None:
    """Returns a listening socket, or None if the port is taken."""
    try:
        with ExitStack() as failure:
            listening = failure.enter_context(bind(host, port))
            listening.listen(socket.SOMAXCONN)
            failure.pop_all()
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return None
    return listening


def _get_shared_socket(port: int) -> socket.socket | None:
    """Returns the port's listening socket from another process of this user, or None."""
    for number in range(_MOST_SHARERS):
        with suppress(OSError), call_local(_sharer_socket_name(port, number), _SHARER_TIMEOUT) as sharer:
            return receive_socket(sharer)[0]
    return None


# ---- The data port


class DataPort(NamedTuple):
    """The address of the TCP link's listener, which carries collectives' data, behind a shared port.

    Callers connect to one of `hosts` at `port`, or to one of `inner_hosts` at `inner_port`, and send `prefix` first.
    """

    hosts: list[str]
    port: int
    inner_hosts: list[str]
    inner_port: int
    prefix: bytes
    close: Callable[[], object]


def share(settings: Ports | None, adopt: Any) -> DataPort | None:
    """Puts the TCP link's listener behind the shared port, and returns its address, or None if `settings` is None.

    adopt: a bound method that is called with the descriptor of each incoming connection, and then owns it. Forwarding
        stops when the method's object is garbage-collected.

    Raises TransportError if the port cannot be opened or shared.
    """
    if settings is None:
        return None
    shared, owner, method = shared_port(settings), weakref.ref(adopt.__self__), adopt.__func__

    def take(sharer: socket.socket, _: bytearray) -> None:
        with receive_socket(sharer)[0] as caller:
            if (alive := owner()) is not None:
                method(alive, caller.detach())

    try:
        inner = shared.inner()
        close = weakref.finalize(adopt.__self__, Acceptor(inner.socket, take).close)
    except OSError as error:
        raise TransportError(
            f"init: host {socket.gethostname()} cannot share port {shared.local[1]}: {error}"
        ) from None
    close.atexit = False  # Connections may be made again while the last data leave.
    return DataPort(shared.hosts, shared.port, shared.inner_hosts, shared.local[1], prefix_of(inner.name), close)
