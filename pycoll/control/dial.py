"""Calls several addresses at once, so that one which is down or stopped delays nobody."""

from __future__ import annotations

import os
import random
import selectors
import socket
import time
from collections.abc import Sequence
from contextlib import suppress

from .connection import Line

_AT_ONCE = 8  # addresses
_ROUND = 1.0  # seconds after which a connection that is not made yet is tried anew
_TURN = 10.0  # seconds after which an address that is silent makes room for another
_PAUSE = 0.1  # seconds between two attempts at an address that refuses


def first_to_answer(addresses: Sequence[str], secret: str, seconds: float, unless: Line | None = None) -> Line | None:
    """The line to whichever "host:port" answers the greeting first; None if something comes over `unless` before.

    Raises TimeoutError, with the last reason.
    """
    until = time.monotonic() + seconds
    with selectors.DefaultSelector() as selector:
        calls = _Calls(selector, secret)
        try:
            while (left := until - time.monotonic()) > 0:
                if unless and _is_readable(unless):
                    return None
                calls.renew(addresses)
                pause = time.monotonic() + min(_PAUSE, left)
                while (left := pause - time.monotonic()) > 0:
                    for key, _ in selector.select(left):
                        if line := calls.advance(key):
                            return line
        finally:
            for key in list(selector.get_map().values()):
                calls.end(key)
    raise TimeoutError(calls.why)


def _is_readable(line: Line) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(line.socket, selectors.EVENT_READ)
        return bool(selector.select(0))


class _Calls:
    """Those under way. The data of a selector's key are the address and the line."""

    def __init__(self, selector: selectors.BaseSelector, secret: str) -> None:
        self._selector, self._secret = selector, secret
        self.why = "nobody answers"

    def renew(self, addresses: Sequence[str]) -> None:
        for key in list(self._selector.get_map().values()):
            age, connected = time.monotonic() - key.data[1].opened, key.events == selectors.EVENT_READ
            if (age > _TURN and len(addresses) > _AT_ONCE) if connected else age > _ROUND:
                self.end(key)
        called = {key.data[0] for key in self._selector.get_map().values()}
        others = [address for address in dict.fromkeys(addresses) if address not in called]
        for address in random.SystemRandom().sample(others, min(len(others), _AT_ONCE - len(called))):
            try:
                self._begin(address)
            except (OSError, ValueError, OverflowError) as error:
                self.why = str(error)

    def _begin(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        for family, kind, _, _, place in socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM):
            with suppress(OSError):  # this machine lacks the family
                connection = socket.socket(family, kind)
                connection.setblocking(False)
                connection.connect_ex(place)
                self._selector.register(connection, selectors.EVENT_WRITE, (address, Line(connection, self._secret)))

    def advance(self, key: selectors.SelectorKey) -> Line | None:
        """The line, once it is answered; it is the caller's then."""
        line: Line = key.data[1]
        try:
            if key.events == selectors.EVENT_WRITE:
                if code := line.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise OSError(code, os.strerror(code))
                line.call(0, 0)  # a newcomer has no rank yet
                self._selector.modify(line.socket, selectors.EVENT_READ, key.data)
            elif not line.fill():
                raise ConnectionResetError("the member has ended")
            elif line.take_answer():
                self._selector.unregister(line.socket)
                return line
        except OSError as error:
            self.why = str(error)
            self.end(key)
        return None

    def end(self, key: selectors.SelectorKey) -> None:
        self._selector.unregister(key.fileobj)
        key.data[1].socket.close()
