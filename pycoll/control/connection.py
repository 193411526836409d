"""A connection between two processes, without MPI or torch: messages that only who knows the secret can write.

First they greet each other:

    who calls     "pycoll", version, rank, size, 16 random bytes
    who is called 16 random bytes

and then they send messages:

    length (4 bytes, big-endian), HMAC-SHA256 (32), payload

The hash is also of the session, which both have drawn, of who sends, and of how many messages there were.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import socket
import struct
import time
from collections.abc import Callable

from ..arguments import wait_limit

_GREETING = struct.Struct("!6sHII16s")
_MAGIC, _VERSION = b"pycoll", 1
_HEAD = struct.Struct("!I32s")
MOST_BYTES = 1 << 28  # of a payload


class Line:
    """secret: "" where there is none."""

    def __init__(self, connection: socket.socket, secret: str) -> None:
        self._secret = secret.encode()
        self.socket, self.opened = connection, time.monotonic()
        self.rank, self.size = -1, 0  # what the other says of itself
        self.sends_first = False  # the one that has called
        self._session, self._sent, self._got = b"", 0, 0
        self._buffer = bytearray()
        self.most_bytes = MOST_BYTES

    def greet(self, rank: int, size: int, wait: Callable[[Callable[[], bytes | None]], bytes]) -> None:
        """Who calls says who it is. wait: until what it is given gives something."""
        self.call(rank, size)
        wait(self.take_answer)

    def call(self, rank: int, size: int) -> None:
        """The first half of greet()."""
        self._session = secrets.token_bytes(16)
        self.socket.sendall(_GREETING.pack(_MAGIC, _VERSION, rank, size, self._session))

    def take_answer(self) -> bytes | None:
        """The second half; None while the answer is not there."""
        if answer := self.take(16):
            self._session, self.sends_first = self._session + answer, True
        return answer

    def is_greeted(self) -> bool:
        """Who is called answers the greeting once it is there; then `rank` and `size` are what the other says it is.
        Raises ValueError if it is no greeting."""
        if self.rank < 0 and (greeting := self.take(_GREETING.size)) is not None:
            magic, version, rank, size, nonce = _GREETING.unpack(greeting)
            if (magic, version) != (_MAGIC, _VERSION):
                raise ValueError("no greeting")
            own = secrets.token_bytes(16)
            self.socket.sendall(own)
            self._session, self.rank, self.size = nonce + own, rank, size
        return self.rank >= 0

    def _mac(self, first: bool, number: int, payload: bytes) -> bytes:
        about = self._session + struct.pack("!?Q", first, number)
        return hmac.new(self._secret, about + payload, hashlib.sha256).digest()

    def send(self, payload: bytes, timeout: float) -> None:
        head = _HEAD.pack(len(payload), self._mac(self.sends_first, self._sent, payload))
        self._sent += 1
        self.socket.settimeout(wait_limit(timeout))
        self.socket.sendall(head + payload)

    def fill(self, most: int = 1 << 20) -> bool:
        """Takes what has come, at most so many bytes; false at the end."""
        data = self.socket.recv(most)
        self._buffer += data
        return bool(data)

    def receive(self, seconds: float) -> bytes:
        """The next message, and nothing of what comes behind it. Raises ValueError if it is not one of ours, and
        OSError if there is none."""
        self.socket.settimeout(wait_limit(seconds))
        while (found := self.message()) is None:
            if not self.fill(self._lacking()):
                raise ConnectionResetError("the other has ended")
        return found

    def _lacking(self) -> int:
        """Bytes of the next message, or of its head, that are not there."""
        if len(self._buffer) < _HEAD.size:
            return _HEAD.size - len(self._buffer)
        return _HEAD.size + int(_HEAD.unpack_from(self._buffer)[0]) - len(self._buffer)

    def take(self, count: int) -> bytes | None:
        if len(self._buffer) < count:
            return None
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data

    def message(self) -> bytes | None:
        """The next one, if all of it is there. Raises ValueError if it is not one of ours."""
        if len(self._buffer) < _HEAD.size:
            return None
        length, mac = _HEAD.unpack_from(self._buffer)
        if length > self.most_bytes:
            raise ValueError(f"a message of {length} bytes")
        if len(self._buffer) < _HEAD.size + length:
            return None
        self.take(_HEAD.size)
        payload = self.take(length)
        assert payload is not None
        if not hmac.compare_digest(mac, self._mac(not self.sends_first, self._got, payload)):
            raise ValueError("another secret")
        self._got += 1
        return payload


def listen(port: int = 0) -> socket.socket:
    """At this port, or a free one, of all addresses of this machine."""
    dual = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if dual else socket.AF_INET
    return socket.create_server(("", port), family=family, dualstack_ipv6=dual, backlog=256)
