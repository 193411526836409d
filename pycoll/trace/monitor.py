"""Where a rank answers questions, also while its program hangs: a thread that sleeps until somebody asks.

On its machine it has an abstract Unix socket, for processes of the same user and of root. Where the job spans several
machines it has a TCP port too, for who knows its key. A request is a word, a space, and what goes with it.
"""

from __future__ import annotations

import os
import re
import secrets
import selectors
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ..control.connection import MOST_BYTES, Line
from ..logger import log
from ..threads import start_thread
from . import clock

HELLO, CLOCK = b"hello", b"clock"  # the first request; the last one, after which only the time is asked for
_PREFIX = "pycoll-monitor-"
_PATIENCE = 5.0  # seconds for a hello, and for taking an answer
_STRANGERS = 128  # connections that have not said hello


class Address(NamedTuple):
    """Of a monitor. name: of its Unix socket."""

    name: str
    hosts: list[str]
    port: int
    key: str

    @property
    def path(self) -> str:
        return f"\0{_PREFIX}{self.name}"


def on_this_machine() -> list[Address]:
    """All monitors here, whoever's they are."""
    with suppress(OSError):
        names = re.findall(rf"@{_PREFIX}(\w+)", Path("/proc/net/unix").read_text(errors="replace"))
        return [Address(name, [], 0, "") for name in dict.fromkeys(names)]
    return []


def user_of(connection: socket.socket) -> int:
    """Of the process at the other end of a Unix socket."""
    return struct.unpack("3I", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[1]


class Monitor:
    """answer: to a request's word and its rest. Raises OSError and TransportError where the system refuses."""

    def __init__(self, answer: Callable[[str, bytes], bytes], hosts: list[str], key: str) -> None:
        self._answer = answer
        dual = socket.has_dualstack_ipv6()
        self._port = socket.socket(socket.AF_INET6 if dual else socket.AF_INET)
        if dual:
            self._port.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        self._port.bind(("", 0))  # nobody listens there before open_port()
        self.address = Address(secrets.token_hex(8), hosts, self._port.getsockname()[1], key)
        self._selector = selectors.EpollSelector()  # which takes a socket while another thread waits
        self._strangers: list[Line] = []
        self._timing: set[Line] = set()
        self._listen(socket.create_server(self.address.path, family=socket.AF_UNIX))
        start_thread("pycoll monitor", self._serve)

    def open_port(self) -> None:
        """For other machines. Idempotent."""
        with suppress(KeyError, OSError):
            self._listen(self._port)

    def abandon(self) -> None:
        """In a fork, whose copies of the sockets would outlive the rank."""
        for key in list(self._selector.get_map().values()):
            key.fileobj.close()  # type: ignore[union-attr]
        self._port.close()
        self._selector.close()

    def _listen(self, listener: socket.socket) -> None:
        listener.listen(socket.SOMAXCONN)
        listener.setblocking(False)
        self._selector.register(listener, selectors.EVENT_READ)

    def _serve(self) -> None:
        with suppress(OSError):  # the program has closed all its descriptors
            while True:
                for key, _ in self._selector.select(_PATIENCE if self._strangers else None):
                    if key.data is None:
                        self._accept(key.fileobj)  # type: ignore[arg-type]
                    elif not self._hear(key.data):
                        self._drop(key.data)
                while self._strangers and (
                    len(self._strangers) > _STRANGERS or time.monotonic() > self._strangers[0].opened + _PATIENCE
                ):
                    self._drop(self._strangers[0])

    def _accept(self, listener: socket.socket) -> None:
        try:
            connection, _ = listener.accept()
        except OSError:  # no descriptor is left
            return time.sleep(0.05)
        if listener is self._port:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        elif user_of(connection) not in (os.geteuid(), 0):
            return connection.close()
        connection.settimeout(_PATIENCE)
        line = Line(connection, self.address.key if listener is self._port else "")
        line.most_bytes = len(HELLO)
        self._selector.register(connection, selectors.EVENT_READ, line)
        return self._strangers.append(line)

    def _hear(self, line: Line) -> bool:
        """False if the connection is to end."""
        try:
            if line in self._timing:
                return clock.answer(line.socket)
            if not line.fill(1 << 16):
                return False
            while line.is_greeted() and (request := line.message()) is not None:
                word, _, rest = request.partition(b" ")
                if line in self._strangers:
                    self._strangers.remove(line)
                    line.most_bytes = MOST_BYTES
                if word == CLOCK:
                    self._timing.add(line)
                line.send(b"" if word in (HELLO, CLOCK) else self._answer(word.decode(), rest), _PATIENCE)
        except Exception as error:  # whatever one has sent, the others are answered
            log.debug("monitor: a connection is closed: %r", error)
            return False
        return True

    def _drop(self, line: Line) -> None:
        self._selector.unregister(line.socket)
        line.socket.close()
        self._timing.discard(line)
        if line in self._strangers:
            self._strangers.remove(line)
