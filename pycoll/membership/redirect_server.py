"""Tells ranks that were started again, and come to the job's rendezvous address, where they can join.

The address is on the host of the job's first rank 0. The process that has that place listens there and answers callers.
If that process is the one that was started again, it is listening there itself, so the other members call it.
"""

from __future__ import annotations

import random
import socket
import threading
from collections.abc import Callable
from contextlib import suppress

from ..bootstrap.redirect import Directions
from ..bootstrap.tcp_rendezvous import listen_at
from ..control.connection import Line
from ..threads import start_thread

_PATIENCE = 1.0  # seconds for a caller, or for one who is called
_LOOK = 0.2  # seconds between two looks at whether to stop
_CALLS = 4  # a second, by all members together


class Signpost:
    """Works in a thread of its own until it is closed.

    host, port: the address. size: the number of first ranks. listens: this process has the place of rank 0.
    """

    def __init__(
        self, host: str, port: int, size: int, listens: bool, secret: str, directions: Callable[[], Directions]
    ) -> None:
        self._host, self._port, self._size = host, port, size
        self._secret, self._directions = secret, directions
        self._closed = threading.Event()
        self._listener: socket.socket | None = None
        start_thread("pycoll signpost", self._listen if listens else self._call)

    def close(self) -> None:
        self._closed.set()
        if self._listener:
            with suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)  # the port is free at once

    def _listen(self) -> None:
        while not self._closed.is_set():
            with suppress(OSError), listen_at(self._host, self._port) as self._listener:
                self._listener.settimeout(_LOOK)
                while not self._closed.is_set():
                    with suppress(TimeoutError):
                        self._answer(self._listener.accept()[0])
            self._closed.wait(_PATIENCE)  # somebody else has the port

    def _answer(self, connection: socket.socket) -> None:
        with connection, suppress(OSError, ValueError):
            connection.settimeout(_PATIENCE)
            line = Line(connection, self._secret)
            while not line.is_greeted():
                if not line.fill():
                    return
            line.receive(_PATIENCE)  # shows that the caller knows the secret
            if line.rank < line.size == self._size:
                line.send(self._directions().pack(), _PATIENCE)

    def _call(self) -> None:
        while not self._closed.wait(random.SystemRandom().uniform(0, 2 * self._size / _CALLS)):
            with suppress(OSError), socket.create_connection((self._host, self._port), _PATIENCE) as connection:
                line = Line(connection, self._secret)
                line.call(self._size, self._size)  # no rank has that number
                while line.take_answer() is None:
                    if not line.fill():
                        raise ConnectionResetError
                line.send(self._directions().pack(), _PATIENCE)
