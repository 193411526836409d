"""Tells ranks that were started again, and come to the job's rendezvous address, where they can join.

The address is on the host of the job's first rank 0. The process that has that place listens there and answers callers.
If that process is the one that was started again, it is listening there itself, so the other members call it.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from contextlib import closing, suppress

from ..bootstrap.redirect import Directions
from ..bootstrap.tcp_rendezvous import listen_at
from ..control.connection import Connection
from ..control.dial import dial
from ..control.server import Listener, reply
from ..key import Key
from ..threads import start_thread

_PATIENCE = 1.0  # seconds for one who is called, and between two attempts at the port
_CALLS = 4  # a second, by all members together


class RedirectServer:
    """host, port: the address. size: the number of first ranks. listens: this process has the place of rank 0."""

    def __init__(
        self, host: str, port: int, size: int, listens: bool, key: Key, directions: Callable[[], Directions]
    ) -> None:
        self._host, self._port, self._size = host, port, size
        self._key, self._directions = key, directions
        self._closed = threading.Event()
        self._listener: Listener | None = None
        start_thread("pycoll redirect", self._listen if listens else self._call)

    def close(self) -> None:
        self._closed.set()
        if self._listener:
            self._listener.close()

    def _listen(self) -> None:
        while not self._listener and not self._closed.is_set():
            try:
                self._listener = listen_at(self._host, self._port, self._key, self._answer)
            except OSError:  # Somebody else has the port.
                self._closed.wait(_PATIENCE)
        if self._closed.is_set():
            self.close()

    def _answer(self, caller: Connection, request: str, _: bytes) -> None:
        if request != "gather" or caller.size != self._size:
            raise ValueError("it is no rank of this job")
        reply(caller, self._directions().pack())

    def _call(self) -> None:
        # A new rank 0 does not have a key that pycoll drew. It is told addresses only, and asks for the key there.
        key = Key() if self._key.is_drawn else self._key
        address, size = f"{self._host}:{self._port}", self._size
        while not self._closed.wait(random.SystemRandom().uniform(0, 2 * size / _CALLS)):
            with suppress(OSError), closing(dial([address], key, _PATIENCE, caller=(size, size), once=True)) as rank_0:
                rank_0.request("redirect", self._directions().pack(), _PATIENCE)
