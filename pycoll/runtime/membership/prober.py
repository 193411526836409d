"""A background thread that finds out which hosts this process can connect to, by sending heartbeats to each."""

import hashlib
import math
import selectors
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from ... import _core
from ...base.threads import start_thread
from ...errors import Error
from ..bootstrap.tcp_link import network_namespace
from ..control.connection import Connection, Refused
from ..control.dial import Call
from ..control.server import reply
from ..security.key import Key

INTERVAL = 0.25  # seconds between two heartbeats, or two attempts at one address; large jobs use a multiple
MISSED = 3  # intervals of silence after which a host no longer counts as reached
UNACKNOWLEDGED = 2.0  # seconds after which a connection is replaced, since TCP's backoff would outlast an outage
_KEEPALIVE_IDLE = 30  # seconds
_MAX_PENDING_CONNECTIONS = 64  # the most connections that are being made at once
_HANDSHAKE_TIMEOUT = 10.0  # seconds for a handshake; also the backoff after a refused key or certificate


def own_host() -> str:
    """Returns an id that is equal for processes that share a network stack."""
    facts = network_namespace()
    with suppress(Error):
        facts = facts or repr((socket.gethostname(), _core.own_hosts("")))
    return hashlib.sha256(facts.encode()).hexdigest()[:12]


def limit_retransmission(connection: Connection, seconds: float) -> None:
    """Makes the connection fail if sent data stays unacknowledged for `seconds`. 0 restores the system's limit."""
    with suppress(OSError):
        connection.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * seconds))


def answer_probe(caller: Connection, host: str) -> None:
    """Replies to a probe with this host's id, and enables TCP keepalive.

    A prober that gives up during a network outage cannot close the connection at this end. The keepalive detects that,
    so the file descriptor is freed.
    """
    with suppress(OSError):
        caller.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        caller.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_IDLE)
    reply(caller, host.encode())


_Target = tuple[str, tuple[str, ...]]  # the id of a host, and the addresses of one process there


@dataclass
class _Route:
    """One address of a probed host, and the state of the connection to it.

    due: the time.monotonic() of the next connection attempt or heartbeat, or the deadline of a running handshake.
    """

    target: _Target
    address: str
    call: Call | None = None
    is_authenticated: bool = False
    due: float = 0.0


class Prober:
    """A thread that tracks which hosts answer heartbeats.

    on_turn: called with this Prober on that thread after each event, and at least once per heartbeat interval.

    Raises TransportError if the thread cannot be started.
    """

    def __init__(self, key: Key, on_turn: Callable[[Prober], object] | None = None) -> None:
        self._key, self._on_iteration, self._own_host = key, on_turn, own_host()
        self.interval = INTERVAL
        self.answered: dict[str, float] = {}  # when each host last answered
        self.errors: dict[str, str] = {}  # the last error of each address
        self._targets: Sequence[tuple[_Target, str]] = ()
        self._routes: dict[tuple[_Target, str], _Route] = {}
        self._working_routes: dict[_Target, _Route] = {}
        self._selector = selectors.DefaultSelector()
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()
        self._selector.register(self._wakeup_reader, selectors.EVENT_READ)
        self.closed = False
        start_thread("pycoll probe", self._run)

    def probe(self, hosts: Sequence[tuple[str, Sequence[str]]], interval: float) -> None:
        """Sets the hosts to probe, replacing the previous ones.

        hosts: pairs of a host's id, which its answers must match, and its numeric addresses, the most promising first.
        """
        ranked = sorted(
            (i, (host, tuple(addresses)), address) for host, addresses in hosts for i, address in enumerate(addresses)
        )
        targets, self.interval = [(target, address) for _, target, address in ranked], interval
        if targets != self._targets:
            self._targets = targets
            self.wake()

    def wake(self) -> None:
        with suppress(OSError):
            self._wakeup_writer.send(b"!", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def close(self) -> None:
        self.closed = True
        self._wakeup_writer.close()

    def _run(self) -> None:
        with self._selector, self._wakeup_reader:
            while not self.closed:
                due = self._run_timers()
                if self._on_iteration:
                    self._on_iteration(self)
                for ready, _ in self._selector.select(min(due - time.monotonic(), self.interval)):
                    if ready.data:
                        self._run_or_disconnect(self._receive, ready.data)
                    else:
                        self._wakeup_reader.recv(1024)
                        self._update_routes()
            for route in self._routes.values():
                self._disconnect(route)

    def _update_routes(self) -> None:
        old = self._routes
        self._routes = {target: old.pop(target, _Route(*target)) for target in self._targets}
        for route in old.values():
            self._disconnect(route)

    def _run_timers(self) -> float:
        """Makes the connection attempts and sends the heartbeats that are due. Returns when the next one is due.

        Routes that have waited longest go first, so that unresponsive ones cannot starve the others.
        """
        now, routes = time.monotonic(), self._routes.values()
        room = _MAX_PENDING_CONNECTIONS - sum(bool(route.call) and not route.is_authenticated for route in routes)
        for route in sorted(routes, key=lambda route: route.due):
            if self._working_routes.get(route.target, route) is not route:
                self._disconnect(route)
            elif route.due <= now and route.call:
                self._run_or_disconnect(self._send_heartbeat, route)
            elif route.due <= now and room > 0:
                room -= 1
                self._run_or_disconnect(self._dial, route)
        return min((route.due for route in routes if route.due > now), default=math.inf)

    def _run_or_disconnect(self, step: Callable[[_Route], None], route: _Route) -> None:
        try:
            step(route)
        except (OSError, ValueError, OverflowError) as error:
            self.errors[route.address] = getattr(error, "strerror", None) or str(error)
            pause = _HANDSHAKE_TIMEOUT if isinstance(error, Refused) else self.interval
            began = route.call.connection.opened if route.call else time.monotonic()
            route.due = max(began + pause, time.monotonic())
            self._disconnect(route)

    def _dial(self, route: _Route) -> None:
        address, _, inner = route.address.partition("/")
        host, _, port = address.rpartition(":")
        family, *_, place = socket.getaddrinfo(host.encode(), int(port), flags=socket.AI_NUMERICHOST)[0]
        route.call, route.due = Call(family, place, self._key, inner=inner), time.monotonic() + UNACKNOWLEDGED
        self._selector.register(route.call.connection.socket, route.call.events, route)
        limit_retransmission(route.call.connection, UNACKNOWLEDGED)

    def _send_heartbeat(self, route: _Route) -> None:
        if not (route.call and route.is_authenticated):
            raise TimeoutError("no response")
        route.call.connection.request("probe", self._own_host.encode(), INTERVAL)
        route.due = (time.monotonic() // self.interval + 1) * self.interval  # All routes share one wake-up.

    def _receive(self, route: _Route) -> None:
        if route.call is None:
            return
        if not route.is_authenticated:
            route.is_authenticated = route.call.advance(self._selector)
            route.due = 0.0 if route.is_authenticated else time.monotonic() + _HANDSHAKE_TIMEOUT
            return
        route.call.connection.fill()
        while (answer := route.call.connection.message()) is not None:
            if answer.decode() != route.target[0]:  # Hosts may share a private address, such as Docker's bridge.
                raise Refused("another host has this address")
            self.answered[route.target[0]] = time.monotonic()
            self.errors.pop(route.address, None)
            self._working_routes.setdefault(route.target, route)

    def _disconnect(self, route: _Route) -> None:
        if self._working_routes.get(route.target) is route:
            del self._working_routes[route.target]
        if route.call:
            with suppress(KeyError):
                self._selector.unregister(route.call.connection.socket)
            route.call.connection.close()
        route.call, route.is_authenticated = None, False
