"""Queries the monitors of many ranks concurrently on one thread, so that an unresponsive rank delays no other."""

import selectors
import socket
import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from ..control.connection import Denied
from ..control.dial import Call
from ..security.key import Key
from . import clock
from .monitor import LOCAL_KEY, Address

_MAX_CONCURRENT = 64  # monitors that are queried at once


class _Connection:
    def __init__(self, name: str, call: Call) -> None:
        self.name, self.call = name, call
        self.trusted = False  # The peer has authenticated itself, so it is the intended monitor.
        self.round = 0  # the round of the unanswered request; 0 if there is none


class Client:
    """Sends requests to the monitors of many ranks, and keeps the connections until close().

    by_port: use TCP instead of the Unix socket even for monitors on this machine, in order to present a certificate.
    """

    def __init__(self, *, by_port: bool = False) -> None:
        self._always_uses_tcp = by_port
        self.denial = ""  # the reason of the latest refusal by a secure monitor
        self._selector = selectors.DefaultSelector()
        self._connections: dict[str, list[_Connection]] = {}  # several while it is not known which address works
        self._round, self._deadline = 0, 0.0
        self._request: bytes | Mapping[str, bytes] = b""
        self._awaited_monitors: set[str] = set()
        self._disconnected: set[str] = set()  # monitors whose connections this client has closed
        self._answers: dict[str, bytes] = {}
        self.answered = 0.0  # time.monotonic() of the last answer

    def ask(
        self, addresses: Iterable[Address], request: bytes | Mapping[str, bytes], seconds: float
    ) -> dict[str, bytes]:
        """Sends a request to monitors, and returns the answers that arrived within `seconds`, by the monitors' names.

        request: the bytes for all monitors, or a mapping from each monitor's name to its request.

        More than _MAX_CONCURRENT monitors are queried in batches. Each batch gets `seconds`, and its connections are
        closed afterwards.
        """
        if len(addresses := list(addresses)) <= _MAX_CONCURRENT:
            return self._ask(addresses, request, seconds)
        answers: dict[str, bytes] = {}
        for first in range(0, len(addresses), _MAX_CONCURRENT):
            answers |= self._ask(addresses[first : first + _MAX_CONCURRENT], request, seconds)
            self.keep(())
        return answers

    def keep(self, names: Collection[str]) -> None:
        """Closes the connections to all monitors that are not in `names`."""
        for name, candidates in self._connections.items():
            for connection in list(candidates) if name not in names else ():
                self._disconnected.add(name)
                self._drop(connection)

    def _ask(self, addresses: list[Address], request: bytes | Mapping[str, bytes], seconds: float) -> dict[str, bytes]:
        self._round, self._request, self._deadline = self._round + 1, request, time.monotonic() + seconds
        self._answers, self._awaited_monitors = {}, set()
        for address in addresses:
            if not self._connections.get(address.name):
                self._dial(address)
            for connection in list(self._connections[address.name]):
                self._awaited_monitors.add(address.name)
                self._advance(connection, 0)
        while self._awaited_monitors and (left := self._deadline - time.monotonic()) > 0:
            for key, events in self._selector.select(left):
                self._advance(key.data, events)
        return self._answers

    def has_ended(self, address: Address) -> bool:
        """Whether a monitor that was queried has gone, as opposed to being present and not answering."""
        return not self._connections.get(address.name) and address.name not in self._disconnected

    def sample_clock(self, address: Address, seconds: float) -> clock.Sample | None:
        """Measures the offset of a monitor's clock. Returns None if it does not answer."""
        if not self.ask([address], b"clock", seconds):
            return None
        (connection,) = self._connections[address.name]
        try:
            return clock.measure(connection.call.connection.stream)
        except OSError:
            return None
        finally:
            self._drop(connection)

    def close(self) -> None:
        self.keep(())
        self._selector.close()

    def _dial(self, address: Address) -> None:
        self._connections[address.name] = []
        self._disconnected.discard(address.name)
        with suppress(OSError):
            if not self._always_uses_tcp:
                self._connect(address.name, socket.AF_UNIX, address.path, LOCAL_KEY)
                return
        for host in address.hosts:
            with suppress(OSError):
                family, *_, where = socket.getaddrinfo(host, address.port, flags=socket.AI_NUMERICHOST)[0]
                self._connect(address.name, family, where, address.key, address.inner)

    def _connect(self, name: str, family: int, where: Any, key: Key, inner: str = "") -> None:
        new = _Connection(name, Call(family, where, key, inner=inner))
        self._selector.register(new.call.connection.socket, new.call.events, new)
        self._connections[name].append(new)

    def _advance(self, connection: _Connection, events: int) -> None:
        try:
            if events and connection.trusted:
                self._read(connection)
            elif events and connection.call.advance(self._selector):
                connection.trusted = True
                for other in set(self._connections[connection.name]) - {connection}:
                    self._drop(other)
            if connection.trusted and not connection.round and connection.name in self._awaited_monitors:
                connection.round = self._round
                request = self._request if isinstance(self._request, bytes) else self._request[connection.name]
                connection.call.connection.send(request, max(self._deadline - time.monotonic(), 0.01))
        except (OSError, ValueError) as error:
            self.denial = str(error) if isinstance(error, Denied) else self.denial
            self._drop(connection)

    def _read(self, connection: _Connection) -> None:
        connection.call.connection.fill()
        if (answer := connection.call.connection.message()) is None:
            return
        if connection.round == self._round:  # Otherwise it answers an earlier round.
            self._answers[connection.name], self.answered = answer, time.monotonic()
            self._awaited_monitors.discard(connection.name)
        connection.round = 0

    def _drop(self, connection: _Connection) -> None:
        candidates = self._connections[connection.name]
        if connection in candidates:
            candidates.remove(connection)
            self._selector.unregister(connection.call.connection.socket)
            connection.call.connection.socket.close()
        if not candidates:
            self._awaited_monitors.discard(connection.name)
