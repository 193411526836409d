"""The control server: one thread per process accepts connections on all listeners, authenticates, and reads requests.

Until it is authenticated, a caller can use up only a descriptor, a few seconds, and less than a hundred bytes of
buffer, or in TLS what OpenSSL needs for a handshake.

By default each service has its own port, which is open only while needed and can have its own key. The port for
collectives' data is served in C++ instead, because it must accept while another thread holds the GIL.
"""

import errno
import math
import os
import selectors
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import NamedTuple

from ...base.logger import log
from ...base.threads import PerProcess, start_thread
from ...errors import Error
from ..security.key import Key
from . import requests
from .connection import Connection, NeedsTls, Refused, may_greet
from .connections import connection_over
from .sockets import bind_local, key_socket_of, receive_socket, user_of

PEER_TIMEOUT = 5  # seconds for a caller to authenticate, and to read more of a reply
# The limits on unauthenticated connections. Silent ones never evict one that has sent a greeting, which in plaintext
# requires the key.
_MOST_SILENT, _MOST_GREETED = 128, 512
_ACCEPT_BATCH = 16  # connections that are accepted in a row before the others are served again
_RECOVERY_SECONDS = 2.0  # seconds without a shortage of descriptors after which it counts as over

#: Takes a request's connection, name and body on the server's thread. It must not wait; raising ends the connection.
Handler = Callable[[Connection, str, bytes], object]


class Inner(NamedTuple):
    """The endpoint of a listener behind a shared TCP port.

    socket: the Unix socket to which the shared port passes this listener's connections.
    port: the shared port's number on this machine.
    name: the name by which callers select this listener.
    """

    socket: socket.socket
    port: int
    name: str


class Acceptor:
    """Serves one short unauthenticated exchange per connection on a bound socket, which it owns.

    On a Unix socket, it accepts only this user.

    handler: called on the server's thread with the accepted socket, and a buffer that persists between calls. If it
        raises BlockingIOError, it is called again when more data arrive. Otherwise the connection is closed.

    Raises OSError if it cannot listen, and TransportError if the server's thread cannot start.
    """

    def __init__(self, bound: socket.socket, handler: Callable[[socket.socket, bytearray], object]) -> None:
        self.handler, self._bound = handler, bound
        with ExitStack() as failure:
            _listen(failure.enter_context(bound))
            self._server = _server.get(_Server)
            self._server.add({bound: self})
            failure.pop_all()

    def close(self) -> None:
        self._server.remove(self, [self._bound], authenticated=False)


class _PendingConnection:
    """A connection that an Acceptor has accepted, and whose handler has not finished."""

    def __init__(self, caller: socket.socket, acceptor: Acceptor) -> None:
        self.socket, self.acceptor = caller, acceptor
        self.head, self.opened = bytearray(), time.monotonic()


def _listen(bound: socket.socket) -> None:
    if bound.family != socket.AF_UNIX:  # The kernel holds back connections until they send data.
        bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, PEER_TIMEOUT)
    bound.listen(socket.SOMAXCONN)
    bound.setblocking(False)


class Listener:
    """Serves one service of requests.py on a bound socket, which it owns.

    On a Unix socket, it accepts only this user and root.

    ended: called for each authenticated connection that has ended.
    shares_key: processes of this user on this machine may ask for the key, unless the user gave it or the job is
        secure.
    is_brief: a connection that the handler has not taken over with release() within PEER_TIMEOUT is dropped, even if it
        is authenticated.
    also: sockets with the same TCP port at other addresses, which set_accepting() does not pause.

    Raises OSError if it cannot listen, and TransportError if the server's thread cannot start.
    """

    def __init__(
        self,
        bound: socket.socket | Inner,
        service: str,
        key: Key,
        handler: Handler,
        *,
        ended: Callable[[Connection], object] | None = None,
        shares_key: bool = False,
        is_brief: bool = False,
        also: Sequence[socket.socket] = (),
    ) -> None:
        self.service, self.key, self.handler, self.ended, self.is_brief = service, key, handler, ended, is_brief
        self.refusal = ""  # why the first caller was refused
        # the time and reason of the first refusal of a caller that claimed to be a rank
        self.refused_rank: tuple[float, str] | None = None
        if isinstance(bound, Inner):
            self.socket, self.port, self.inner = bound
        else:
            self.socket, self.inner = bound, ""
            self.port = 0 if bound.family == socket.AF_UNIX else bound.getsockname()[1]
        with ExitStack() as failure:
            self._sockets = [failure.enter_context(each) for each in (*also, self.socket)]
            # The key socket opens first, so that whoever finds the port also finds it.
            if shares_key and key.kind != "given" and not key.guard:
                self._sockets.insert(0, failure.enter_context(bind_local(key_socket_of(self.port, self.inner))))
            self._server = _server.get(_Server)
            own = self._sockets[:-1] if isinstance(bound, Inner) else self._sockets
            for each in own:
                _listen(each)
            self._server.add(dict.fromkeys(own, self))
            failure.callback(self.close)
            if isinstance(bound, Inner):
                Acceptor(self.socket, lambda sharer, _: self._server.take_passed(self, *receive_socket(sharer)))
            failure.pop_all()

    @property
    def starved(self) -> float:
        """The seconds for which this process has lacked descriptors for new connections."""
        first, last = self._server.starvation
        return last - first if time.monotonic() < last + _RECOVERY_SECONDS else 0.0

    def set_accepting(self, accepting: bool) -> None:
        """Pauses or resumes accepting.

        While it is paused, callers wait in the kernel's backlog. Behind a shared port this has no effect.
        """
        if self.socket.family != socket.AF_UNIX:
            self._server.set_accepting(self, accepting)

    def stop_listening(self) -> None:
        """Frees the port at once. Authenticated connections are still served."""
        self._server.remove(self, self._sockets, authenticated=False)

    def close(self) -> None:
        self._server.remove(self, self._sockets, authenticated=True)

    def release(self, connection: Connection) -> None:
        """Stops serving a connection without closing it. The code that calls this reads and closes it from now on."""
        self._server.forget(connection)

    def hang_up(self, connection: Connection) -> None:
        """Closes a connection without calling `ended`. Any thread may call this."""
        self._server.hang_up(connection)


def reply(caller: Connection, payload: bytes) -> None:
    """Sends a reply without blocking, from any thread. A caller that has not read its last reply is dropped instead."""
    if _server.made:
        _server.made.reply(caller, payload)


def is_replying() -> bool:
    """Whether part of a reply has not been written to its socket yet, and would be lost if the process exited."""
    return bool(_server.made and _server.made._unsent_replies)


class _Server:
    def __init__(self) -> None:
        if not hasattr(selectors, "EpollSelector"):
            raise Error(
                "init: pycoll needs real threads and epoll, which gevent's or eventlet's monkey patching has replaced; "
                "run the ranks in processes that are not patched"
            )
        self._selector = selectors.EpollSelector()  # Epoll allows registering a socket while another thread waits.
        # A listener may be closed by the garbage collector, on any thread. Handlers run without the lock.
        self._lock = threading.RLock()
        self._listener_of: dict[Connection, Listener] = {}
        self._silent_connections: dict[
            Connection | _PendingConnection, None
        ] = {}  # This and the next are ordered oldest first.
        self._greeted_connections: dict[Connection | _PendingConnection, None] = {}
        self._brief_connections: dict[
            Connection | _PendingConnection, None
        ] = {}  # authenticated callers of brief listeners
        self._unsent_replies: dict[Connection, tuple[memoryview, float]] = {}  # the rest of a reply, and its deadline
        self._paused_listeners: set[Listener] = set()
        self._is_abandoned = False
        self.starvation = -math.inf, -math.inf  # the first and the last moment of the latest lack of descriptors
        start_thread("pycoll control", self._serve)

    def add(self, sockets: dict[socket.socket, Listener | Acceptor]) -> None:
        with self._lock:
            for each, listener in sockets.items():
                self._selector.register(each, selectors.EVENT_READ, listener)

    def set_accepting(self, listener: Listener, accepting: bool) -> None:
        with self._lock:
            if accepting and listener in self._paused_listeners:
                self._paused_listeners.remove(listener)
                self.add({listener.socket: listener})
            elif not accepting and listener not in self._paused_listeners:
                self._paused_listeners.add(listener)
                self._selector.unregister(listener.socket)

    def remove(self, listener: Listener | Acceptor, sockets: list[socket.socket], *, authenticated: bool) -> None:
        if self._is_abandoned:
            return
        with self._lock:
            self._paused_listeners -= {listener}
            for each in reversed(sockets):
                if each.fileno() >= 0:
                    with suppress(KeyError):  # Its listener could not be made, or is paused.
                        self._selector.unregister(each)
                    each.close()
            for connection, owner in list(self._listener_of.items()):
                if owner is listener and (authenticated or not self._is_authenticated(connection)):
                    self._drop(connection)

    def forget(self, connection: Connection) -> None:
        with self._lock:
            if self._listener_of.pop(connection, None):
                self._selector.unregister(connection.socket)
                for callers in (
                    self._silent_connections,
                    self._greeted_connections,
                    self._brief_connections,
                    self._unsent_replies,
                ):
                    callers.pop(connection, None)

    def hang_up(self, connection: Connection) -> None:
        with self._lock:
            self._drop(connection)

    def reply(self, connection: Connection, payload: bytes) -> None:
        message = memoryview(connection.sign(payload) + payload)
        with self._lock:
            if connection in self._unsent_replies:
                self._end_connection(connection, "it sent a request before reading the previous reply")
            elif connection in self._listener_of:
                self._write(connection, message)

    def abandon(self) -> None:
        """Closes a forked child's copies of the sockets, which would otherwise outlive the parent."""
        self._is_abandoned = True
        for key in list(self._selector.get_map().values()):
            with suppress(OSError):
                key.fileobj.close()  # type: ignore[union-attr]
        for listener in self._paused_listeners:
            listener.socket.close()
        self._selector.close()

    def _is_authenticated(self, connection: Connection) -> bool:
        return connection not in self._silent_connections and connection not in self._greeted_connections

    def _drop(self, connection: Connection | _PendingConnection) -> None:
        if isinstance(connection, _PendingConnection):
            # A shutdown would also end it for the listener that it was passed to.
            del self._silent_connections[connection]
            self._selector.unregister(connection.socket)
            connection.socket.close()
            return
        self.forget(connection)
        with suppress(OSError):  # This wakes a thread that sends, for which close() would wait.
            connection.socket.shutdown(socket.SHUT_RDWR)
        connection.close()

    def _end_connection(self, connection: Connection, why: object) -> None:
        with self._lock:
            listener = self._listener_of.get(connection) if self._is_authenticated(connection) else None
            self._drop(connection)
        if listener:
            log.debug("%s: a connection has ended: %r", listener.service, why)
            try:
                if listener.ended:
                    listener.ended(connection)
            except Exception as error:  # The other services need this thread.
                log.warning("%s: port %d failed while closing a connection: %r", listener.service, listener.port, error)

    def _write(self, connection: Connection, rest: memoryview) -> None:
        """Sends as much of `rest` as possible without blocking, and queues the remainder. The lock must be held."""
        try:
            with suppress(BlockingIOError):
                rest = rest[connection.stream.send(rest) :]
        except OSError as error:
            self._end_connection(connection, error)
            return
        self._selector.modify(connection.socket, selectors.EVENT_READ | selectors.EVENT_WRITE * bool(rest), connection)
        self._unsent_replies.pop(connection, None)
        if rest:
            self._unsent_replies[connection] = rest, time.monotonic() + PEER_TIMEOUT

    def _serve(self) -> None:
        with suppress(OSError):  # The program has closed all its descriptors.
            while True:
                for key, events in self._selector.select(1 if self._listener_of or self._silent_connections else None):
                    if isinstance(key.data, Listener | Acceptor):
                        self._accept(key.fileobj, key.data)  # type: ignore[arg-type]
                    elif isinstance(key.data, _PendingConnection):
                        self._on_pending_readable(key.data)
                    elif events & selectors.EVENT_READ:
                        self._on_readable(key.data)
                    else:
                        with self._lock:
                            if key.data in self._unsent_replies:
                                self._write(key.data, self._unsent_replies[key.data][0])
                with self._lock:
                    for late in [
                        each for each, (_, deadline) in self._unsent_replies.items() if time.monotonic() > deadline
                    ]:
                        self._end_connection(late, "it does not read its reply")
                    for callers in (self._silent_connections, self._greeted_connections, self._brief_connections):
                        most = _MOST_SILENT if callers is self._silent_connections else _MOST_GREETED
                        while callers and (len(callers) > most or _has_expired(next(iter(callers)))):
                            self._drop(next(iter(callers)))

    def _accept(self, listening: socket.socket, listener: Listener | Acceptor) -> None:
        try:
            with self._lock:
                for _ in range(_ACCEPT_BATCH if listening.fileno() >= 0 else 0):
                    connected, kept = listening.accept()[0], False
                    try:
                        kept = self._admit(connected, listener, listening)
                    finally:
                        if not kept:
                            connected.close()
        except BlockingIOError, ConnectionError:  # Nobody else is there, or the caller has gone.
            return
        except OSError as error:  # No descriptor is left, and the caller stays in the backlog.
            self._note_descriptor_shortage(error)
            time.sleep(0.05)

    def _note_descriptor_shortage(self, error: Exception) -> None:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            now, (first, last) = time.monotonic(), self.starvation
            self.starvation = first if now < last + _RECOVERY_SECONDS else now, now

    def _admit(self, connected: socket.socket, listener: Listener | Acceptor, listening: socket.socket) -> bool:
        """Starts to serve an accepted socket, and returns False if it is to be closed instead.

        Garbage is rejected before anything is allocated for it.
        """
        if isinstance(listener, Acceptor):
            if listening.family == socket.AF_UNIX and user_of(connected) != os.geteuid():
                return False
            connected.setblocking(False)
            if self._try_handler(pending := _PendingConnection(connected, listener)):
                return False
            self._selector.register(connected, selectors.EVENT_READ, pending)
            self._silent_connections[pending] = None
            return True
        if listening is not listener.socket and listening.family == socket.AF_UNIX:
            if user_of(connected) == os.geteuid():
                connected.send(f"{listener.key.kind} {listener.key.secret}".encode(), socket.MSG_DONTWAIT)
            return False
        if not (may_greet(connected) if listener.port else user_of(connected) in (os.geteuid(), 0)):
            return False
        self._register(listener, connected)
        return True

    def take_passed(self, listener: Listener, connected: socket.socket, head: bytes) -> None:
        """Starts serving a connection that a shared port has passed to `listener`. The lock must be held.

        head: the bytes that the shared port has already read from it.
        """
        with ExitStack() as failure:
            failure.enter_context(connected)
            if listener.socket.fileno() >= 0:
                self._register(listener, connected, head)
                failure.pop_all()

    def _register(
        self, listener: Listener, connected: socket.socket, head: bytes = b"", *, uses_tls: bool = False
    ) -> Connection:
        connected.setblocking(False)
        connection = connection_over(connected, listener.key, listener.service, head, uses_tls=uses_tls)
        connection.most_bytes = requests.most_bytes(listener.service)
        self._selector.register(connected, selectors.EVENT_READ, connection)
        self._listener_of[connection], self._silent_connections[connection] = listener, None
        return connection

    def _on_pending_readable(self, pending: _PendingConnection) -> None:
        with self._lock:
            if pending in self._silent_connections and self._try_handler(pending):
                self._drop(pending)

    def _try_handler(self, pending: _PendingConnection) -> bool:
        try:
            pending.acceptor.handler(pending.socket, pending.head)
        except BlockingIOError:
            return False
        except Exception as error:  # Whatever one caller has sent, the others are served.
            self._note_descriptor_shortage(error)
            log.debug("a connection to a shared port could not be forwarded: %r", error)
        return True

    def _on_readable(self, connection: Connection) -> None:
        if (listener := self._listener_of.get(connection)) is None:
            return
        try:
            with self._lock:
                if self._is_authenticated(connection):
                    connection.fill()
                elif not self._authenticate(connection):
                    return
            while connection in self._listener_of and (message := connection.message()) is not None:
                listener.handler(connection, *connection.parse(message))
        except NeedsTls as upgrade:
            self._upgrade_to_tls(connection, listener, upgrade.head)
        except Exception as error:  # Whatever one caller has sent, the others are served.
            if isinstance(error, Refused) and connection.claims_rank:
                listener.refused_rank = listener.refused_rank or (time.monotonic(), str(error))
            if isinstance(error, Refused | requests.TooLong) and not listener.refusal:
                listener.refusal = str(error)
                log.warning(
                    "%s: port %d refused a connection (further refusals are not logged): %s",
                    listener.service,
                    listener.port,
                    error,
                )
            self._end_connection(connection, error)

    def _upgrade_to_tls(self, connection: Connection, listener: Listener, head: bytes) -> None:
        """Switches a caller's socket to TLS."""
        try:
            listener.key.tls_context()  # The first one is slow, so it is not made under the lock.
            with self._lock:
                if connection not in self._listener_of:  # The listener has closed meanwhile.
                    return
                self.forget(connection)
                connection = self._register(listener, connection.socket, head, uses_tls=True)
        except Exception as error:  # The other services need this thread.
            listener.refusal = listener.refusal or str(error)
            self._end_connection(connection, error)
        else:
            self._on_readable(connection)

    def _authenticate(self, connection: Connection) -> bool:
        """Advances the handshake, and returns True once the caller is authenticated."""
        if connection.advance_accept():
            self._silent_connections.pop(connection, None)
            self._greeted_connections.pop(connection, None)
            if self._listener_of[connection].is_brief:
                self._brief_connections[connection] = None
        elif connection.is_greeted and connection in self._silent_connections:
            self._greeted_connections[connection] = self._silent_connections.pop(connection)
        return self._is_authenticated(connection)


def _has_expired(connection: Connection | _PendingConnection) -> bool:
    return time.monotonic() > connection.opened + PEER_TIMEOUT


_server = PerProcess(_Server.abandon)
