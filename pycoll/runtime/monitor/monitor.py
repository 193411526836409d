"""The monitor: a service of the control server through which a rank answers queries, even while its program hangs.

On its machine it has an abstract Unix socket, for processes of the same user and of root. If the job spans several
machines, it also has a TCP port for clients that know its key.
"""

import queue
import re
import secrets
import socket
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ...base.logger import log
from ...base.threads import start_thread
from ...errors import TransportError
from ..control.connection import Connection
from ..control.server import PEER_TIMEOUT, Inner, Listener, reply
from ..control.shared_port import SharedPort
from ..control.sockets import bind_each, bind_local
from ..security.key import Key
from . import clock

_SOCKET_NAME_PREFIX = "pycoll-monitor-"
#: The key of the Unix socket, which admits callers by their user.
LOCAL_KEY = Key("", "given", encrypts=False)
_SHARED_PORT_MARK = "m"  # begins the name of a monitor that is behind a shared port; others are hexadecimal


class Address(NamedTuple):
    """The address of a monitor.

    name: the name of its Unix socket.
    token: a random value, not secret, from which its TCP port's key is derived.
    access: the key shared by all monitors of the job. In a secure job it also carries the calling process's Guard,
        which holds its certificate.
    """

    name: str
    hosts: list[str]
    port: int
    token: str
    access: Key = LOCAL_KEY

    @property
    def path(self) -> str:
        return f"\0{_SOCKET_NAME_PREFIX}{self.name}"

    @property
    def inner(self) -> str:
        """The name that selects this monitor among the listeners behind a shared port, or "" if it has its own port."""
        return self.name[:8] if self.name.startswith(_SHARED_PORT_MARK) else ""

    @property
    def key(self) -> Key:
        """The key of its TCP port."""
        return self.access.derived(self.token)


def access_key(job_key: Key) -> Key:
    """Returns the key of all monitors of a job. It lets its holder watch the job, but not join it."""
    return job_key.derived("monitor")


def on_this_machine() -> list[Address]:
    """Returns all monitors on this machine, of any user."""
    with suppress(OSError):
        names = re.findall(rf"@{_SOCKET_NAME_PREFIX}(\w+)", Path("/proc/net/unix").read_text(errors="replace"))
        return [Address(name, [], 0, "") for name in dict.fromkeys(names)]
    return []


class Monitor:
    """The server that answers queries about this rank.

    answer: returns the reply, given a request's name and body and whether the caller is on this machine.
    hosts: the addresses at which other machines reach this monitor.
    bound: the addresses that the TCP port binds, or the SharedPort to listen behind.

    Raises OSError or TransportError if its sockets or its thread cannot be created.
    """

    def __init__(
        self, answer: Callable[[str, bytes, bool], bytes], hosts: list[str], bound: Sequence[str] | SharedPort = ""
    ) -> None:
        self._answer = answer
        name, token = secrets.token_hex(8), secrets.token_hex(16)
        self._tcp_endpoint: socket.socket | Inner  # Nobody listens there before open_port().
        self._extra_sockets: list[socket.socket] = []
        if isinstance(bound, SharedPort):
            self.address = Address(_SHARED_PORT_MARK + name, bound.hosts, bound.port, token)
            self._tcp_endpoint = bound.inner(self.address.inner)
        else:
            self._tcp_endpoint, *self._extra_sockets = bind_each([bound] if isinstance(bound, str) else bound)
            self.address = Address(name, hosts, self._tcp_endpoint.getsockname()[1], token)
        self._remote: Listener | None = None
        self._requests: queue.SimpleQueue[tuple[Connection, str, bytes]] = queue.SimpleQueue()
        start_thread("pycoll monitor", self._serve)
        self._local = Listener(bind_local(self.address.path[1:]), "monitor", LOCAL_KEY, self._enqueue)

    def open_port(self, access: Key) -> None:
        """Starts accepting connections from other machines at the TCP port.

        Clients need a key derived from the latest `access`, or in a secure job a certificate that its guard accepts.
        """
        self.address = self.address._replace(access=access)
        if self._remote:
            self._remote.key = self.address.key
        else:
            with suppress(OSError):
                self._remote = Listener(
                    self._tcp_endpoint, "monitor", self.address.key, self._enqueue, also=self._extra_sockets
                )

    def abandon(self) -> None:
        """Closes the sockets in a forked child, which would otherwise keep the port."""
        for each in (
            self._tcp_endpoint.socket if isinstance(self._tcp_endpoint, Inner) else self._tcp_endpoint,
            *self._extra_sockets,
        ):
            each.close()

    def _enqueue(self, caller: Connection, request: str, body: bytes) -> None:
        """Queues a request for the monitor's own thread, so that slow replies do not block the control server."""
        self._requests.put((caller, request, body))

    def _serve(self) -> None:
        while True:
            caller, request, body = self._requests.get()
            handle = partial(self._handle, caller, request, body)
            if request == "relay":  # It waits for other monitors, and for this one.
                with suppress(TransportError):
                    start_thread("pycoll relay", handle)
                    continue
            handle()

    def _handle(self, caller: Connection, request: str, body: bytes) -> None:
        try:
            self._reply(caller, request, body)
        except Exception as error:  # One bad request must not stop the answers to others.
            log.debug("monitor: a connection is closed: %r", error)
            with suppress(OSError):
                caller.socket.shutdown(socket.SHUT_RDWR)

    def _reply(self, caller: Connection, request: str, body: bytes) -> None:
        if request in ("evict", "revocations"):
            _handle_security_request(caller, request, body)
            return
        if request != "clock":
            is_local = caller.socket.family == socket.AF_UNIX
            reply(caller, b"" if request == "hello" else self._answer(request, body, is_local))
            return
        self._local.release(caller)
        try:
            start_thread("pycoll clock", lambda: _serve_clock(caller))
        except TransportError:  # Python starts none once the program has ended.
            _serve_clock(caller)


def _handle_security_request(caller: Any, request: str, body: bytes) -> None:
    """Handles the requests "evict" (remove a party from the job) and "revocations" (a certificate revocation list).

    Raises ValueError if the caller has no certificate, as on the Unix socket, or if the request is invalid.
    """
    if not (guard := caller.key.guard):
        raise ValueError(f"{request!r} needs a certificate")
    if request == "revocations":  # The guard's thread passes the list on, and would wait here for other monitors.
        if refusal := guard.offer_revocations(body, is_relayed=True):
            log.warning("secure: a revocation list from %s is refused: %s", caller.peer, refusal)
        reply(caller, refusal.encode())
        return
    if guard.identity.party == (party := body.decode()):
        guard.evict_self(caller.peer.party, confirm=lambda: reply(caller, b"own"))
        guard.cut_off()
    else:
        guard.evict([party], caller.peer.party)
        guard.cut_off()
        reply(caller, b"")


def _serve_clock(caller: Connection) -> None:
    with closing(caller), suppress(OSError):
        caller.send(b"", PEER_TIMEOUT)
        while clock.answer(caller.stream):
            pass
