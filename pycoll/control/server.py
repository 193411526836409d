"""The control server: one thread of the process accepts at all its listeners, authenticates, and reads requests.

Until it has proven itself, a caller has a descriptor, less than a hundred bytes of buffer, and a few seconds.
"""

from __future__ import annotations

import os
import selectors
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress

from ..key import Key
from ..logger import log
from ..threads import PerProcess, start_thread
from . import requests
from .connection import Connection, Refused, may_greet
from .sockets import bind_local, key_socket_of, user_of

PATIENCE = 5  # seconds for a caller to prove itself, and to take more of a reply
# Callers that may wait at once. Only those with the key can greet, so the silent ones never push a rank out.
_MOST_SILENT, _MOST_GREETED = 128, 512
_AT_ONCE = 16  # callers that are accepted before the others are heard again

#: Takes a request's connection, name and body on the server's thread. It must not wait; raising ends the connection.
Handler = Callable[[Connection, str, bytes], object]


class Listener:
    """Offers a service of requests.py at a bound socket, which it owns. At a Unix socket, to this user and root only.

    ended: is told of each connection that has ended after its proof. shares_key: processes of this user on this
    machine may ask for the key, unless the user gave it. Raises OSError and TransportError.
    """

    def __init__(
        self,
        bound: socket.socket,
        service: str,
        key: Key,
        handler: Handler,
        *,
        ended: Callable[[Connection], object] | None = None,
        shares_key: bool = False,
    ) -> None:
        self.service, self.key, self.handler, self.ended = service, key, handler, ended
        self.socket, self.has_refused = bound, False
        self.port = 0 if bound.family == socket.AF_UNIX else bound.getsockname()[1]
        with ExitStack() as failure:
            self._sockets = [failure.enter_context(bound)]
            if shares_key and key.kind != "given":  # First, so that whoever finds the port finds this, too.
                self._sockets.insert(0, failure.enter_context(bind_local(key_socket_of(self.port))))
            if self.port:  # The kernel keeps callers to itself for as long as they send nothing.
                bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, PATIENCE)
            for each in self._sockets:
                each.listen(socket.SOMAXCONN)
                each.setblocking(False)
            self._server = _server.get(_Server)
            self._server.add(self, self._sockets)
            failure.pop_all()

    def stop_listening(self) -> None:
        """Frees the port at once. Callers that have proven themselves are still heard."""
        self._server.remove(self, self._sockets, proven=False)

    def close(self) -> None:
        self._server.remove(self, self._sockets, proven=True)

    def release(self, connection: Connection) -> None:
        """For a handler: from now on the connection is the caller's to read and to close."""
        self._server.forget(connection)


def reply(caller: Connection, payload: bytes) -> None:
    """From any thread, without waiting. A caller that has yet to take its last reply is dropped instead."""
    if _server.made:
        _server.made.reply(caller, payload)


class _Server:
    def __init__(self) -> None:
        self._selector = selectors.EpollSelector()  # It takes a socket while another thread waits.
        # A listener may be closed by the garbage collector, on any thread. Handlers run without the lock.
        self._lock = threading.RLock()
        self._listener_of: dict[Connection, Listener] = {}
        self._silent: dict[Connection, None] = {}  # oldest first, as is the next
        self._greeted: dict[Connection, None] = {}
        self._unsent: dict[Connection, tuple[memoryview, float]] = {}  # the rest of a reply, and its deadline
        self._abandoned = False
        start_thread("pycoll control", self._serve)

    def add(self, listener: Listener, sockets: list[socket.socket]) -> None:
        with self._lock:
            for each in sockets:
                self._selector.register(each, selectors.EVENT_READ, listener)

    def remove(self, listener: Listener, sockets: list[socket.socket], *, proven: bool) -> None:
        if self._abandoned:
            return
        with self._lock:
            for each in reversed(sockets):
                if each.fileno() >= 0:
                    self._selector.unregister(each)
                    each.close()
            for connection, its in list(self._listener_of.items()):
                if its is listener and (proven or not self._is_proven(connection)):
                    self._drop(connection)

    def forget(self, connection: Connection) -> None:
        with self._lock:
            if self._listener_of.pop(connection, None):
                self._selector.unregister(connection.socket)
                for callers in (self._silent, self._greeted, self._unsent):
                    callers.pop(connection, None)

    def reply(self, connection: Connection, payload: bytes) -> None:
        message = memoryview(connection.sign(payload) + payload)
        with self._lock:
            if connection in self._unsent:
                self._end(connection, "it asks before it has taken its reply")
            elif connection in self._listener_of:
                self._write(connection, message)

    def abandon(self) -> None:
        """In a fork, whose copies of the sockets would outlive the process."""
        self._abandoned = True
        for key in list(self._selector.get_map().values()):
            with suppress(OSError):
                key.fileobj.close()  # type: ignore[union-attr]
        self._selector.close()

    def _is_proven(self, connection: Connection) -> bool:
        return connection not in self._silent and connection not in self._greeted

    def _drop(self, connection: Connection) -> None:
        self.forget(connection)
        with suppress(OSError):  # This wakes a thread that sends, for which close() would wait.
            connection.socket.shutdown(socket.SHUT_RDWR)
        connection.close()

    def _end(self, connection: Connection, why: object) -> None:
        with self._lock:
            listener = self._listener_of.get(connection) if self._is_proven(connection) else None
            self._drop(connection)
        if listener:
            log.debug("%s: a connection has ended: %r", listener.service, why)
            try:
                if listener.ended:
                    listener.ended(connection)
            except Exception as error:  # The other services need this thread.
                log.warning("%s: port %d failed at a connection's end: %r", listener.service, listener.port, error)

    def _write(self, connection: Connection, rest: memoryview) -> None:
        """Sends what the socket takes now. The caller holds the lock."""
        try:
            with suppress(BlockingIOError):
                rest = rest[connection.socket.send(rest) :]
        except OSError as error:
            self._end(connection, error)
            return
        self._selector.modify(connection.socket, selectors.EVENT_READ | selectors.EVENT_WRITE * bool(rest), connection)
        self._unsent.pop(connection, None)
        if rest:
            self._unsent[connection] = rest, time.monotonic() + PATIENCE

    def _serve(self) -> None:
        with suppress(OSError):  # The program has closed all its descriptors.
            while True:
                for key, events in self._selector.select(1 if self._listener_of else None):
                    if isinstance(key.data, Listener):
                        self._accept(key.fileobj, key.data)  # type: ignore[arg-type]
                    elif events & selectors.EVENT_READ:
                        self._hear(key.data)
                    else:
                        with self._lock:
                            if key.data in self._unsent:
                                self._write(key.data, self._unsent[key.data][0])
                with self._lock:
                    for late in [each for each, (_, until) in self._unsent.items() if time.monotonic() > until]:
                        self._end(late, "it takes no reply")
                    for callers, most in ((self._silent, _MOST_SILENT), (self._greeted, _MOST_GREETED)):
                        while callers and (len(callers) > most or _is_late(next(iter(callers)))):
                            self._drop(next(iter(callers)))

    def _accept(self, listening: socket.socket, listener: Listener) -> None:
        try:
            with self._lock:
                for _ in range(_AT_ONCE if listening.fileno() >= 0 else 0):
                    connected, kept = listening.accept()[0], False
                    try:
                        kept = self._take(connected, listener, listening)
                    finally:
                        if not kept:
                            connected.close()
        except (BlockingIOError, ConnectionError):  # Nobody else is there, or the caller has gone.
            return
        except OSError:  # No descriptor is left, and the caller stays in the backlog.
            time.sleep(0.05)

    def _take(self, connected: socket.socket, listener: Listener, listening: socket.socket) -> bool:
        """True if the caller is heard from now on. Garbage is turned away before anything is made for it."""
        if listening is not listener.socket:
            if user_of(connected) == os.geteuid():
                connected.send(f"{listener.key.kind} {listener.key.secret}".encode(), socket.MSG_DONTWAIT)
            return False
        if not (may_greet(connected) if listener.port else user_of(connected) in (os.geteuid(), 0)):
            return False
        connected.setblocking(False)
        connection = Connection(connected, listener.key)
        connection.most_bytes = requests.most_bytes(listener.service)
        self._selector.register(connected, selectors.EVENT_READ, connection)
        self._listener_of[connection], self._silent[connection] = listener, None
        return True

    def _hear(self, connection: Connection) -> None:
        if (listener := self._listener_of.get(connection)) is None:
            return None
        try:
            with self._lock:
                if not self._is_proven(connection):
                    return self._authenticate(connection)
                connection.fill()
            while connection in self._listener_of and (message := connection.message()) is not None:
                listener.handler(connection, *requests.parse(listener.service, message))
        except Exception as error:  # Whatever one caller has sent, the others are served.
            if isinstance(error, Refused) and not listener.has_refused:
                listener.has_refused = True
                log.warning(
                    "%s: port %d refused a caller, and names no more: %s", listener.service, listener.port, error
                )
            self._end(connection, error)

    def _authenticate(self, connection: Connection) -> None:
        if connection.hear_caller():
            del self._greeted[connection]
        elif connection.is_greeted and connection in self._silent:
            self._greeted[connection] = self._silent.pop(connection)


def _is_late(connection: Connection) -> bool:
    return time.monotonic() > connection.opened + PATIENCE


_server = PerProcess(_Server.abandon)
