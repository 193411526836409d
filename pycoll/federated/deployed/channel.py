"""Sends arrays between a server and one party over a TLS control connection. docs/internals/wire.md has the layout."""

import math
import socket
import struct
import threading
import time
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from ..._core import Compressor
from ...runtime.control.secure_connection import SecureConnection
from ...runtime.environment.settings import lossless_mode

SERVICE, VERSION = "federation", 3
#: In place of a Kind: the server tells a party why its update has not counted.
NOTICE = 255
#: In place of a Kind: the server's frozen weights, for a party whose own differ.
FROZEN_WEIGHTS = 254
#: In place of a Kind: the config of the request that follows.
CONFIG = 253
#: The key in a hello for Schema.summaries.
SUMMARIES = "summaries"
SAME_RELEASE = "wanted the same release of pycoll on both"
MAX_NOTICE_BYTES = 1000
PIECE = 1 << 20  # bytes of an array in one message

_HEADER = struct.Struct("<BB6xqqqQQ")
_FLAGS_OFFSET = 2  # the offset in a header of a request's Form
_HEARTBEATS_PER_TIMEOUT = 5  # heartbeats that are sent within the `silence` timeout
# A peer is refused if it sends more heartbeats than the burst plus the factor times the number that were due.
_HEARTBEAT_BURST, _HEARTBEAT_RATE_FACTOR = 20, 4


class Header(NamedTuple):
    """The fixed-size header of a request or a reply.

    number: in a request, the last round in which the party's update was aggregated, or -1; in a reply, the party's
        number of samples.
    own: the size in bytes of the first array that follows, which is specific to this party.
    common: the size in bytes of the second array, which all parties get. A reply has none.
    """

    kind: int
    topic: int
    round: int
    client: int
    number: int
    own: int = 0
    common: int = 0


class Channel:
    """A connection between a server and one party that carries headers, arrays and heartbeats.

    Only one thread may read; any thread may send or close. Methods raise OSError if the connection fails, and
    ValueError for a malformed message.
    silence: the timeout of each wait, in seconds.
    """

    def __init__(self, connection: SecureConnection, silence: float) -> None:
        self.connection, self.silence, self.interval = connection, silence, silence / _HEARTBEATS_PER_TIMEOUT
        self.sent = self.received = 0  # bytes
        self.last_received_at = time.monotonic()  # when the last header or heartbeat was read
        self.flags = 0  # of the last header
        self._heartbeats_received, self._send_lock = 0, threading.Lock()
        self._compressor = Compressor() if lossless_mode() in ("on", "auto") else None

    def send(self, header: Header, *arrays: np.ndarray, flags: int = 0) -> None:
        """Sends a header, into which it writes the sizes of the uint8 arrays, and then the arrays."""
        with self._send_lock:
            packed = bytearray(_HEADER.pack(*Header(*header[:5], *(array.size for array in arrays))))
            packed[_FLAGS_OFFSET] = flags
            self.connection.send(bytes(packed), self.silence)
            self.sent += _HEADER.size
            for array in arrays:
                for begin in range(0, array.size, PIECE):
                    piece = array[begin : begin + PIECE].data
                    message = (self._compressor.compress(piece) or piece) if self._compressor else piece
                    self.connection.send(message, self.silence)
                    self.sent += len(message)

    def send_heartbeat(self) -> None:
        with self._send_lock:
            self.connection.send(b"", self.silence)

    def next_header(self, seconds: float = math.inf) -> Header:
        """Returns the next header, waiting for as long as heartbeats arrive, up to `seconds`."""
        until = time.monotonic() + seconds
        while not (header := self.take(self.connection.receive(self.silence))):
            if self.last_received_at > until:
                raise TimeoutError
        return header

    def take(self, message: bytes) -> Header | None:
        """Parses a received message, and returns its header, or None for a heartbeat."""
        self.last_received_at = time.monotonic()
        if len(message) == _HEADER.size:
            self.received += _HEADER.size
            self.flags = message[_FLAGS_OFFSET]
            return Header(*_HEADER.unpack(message))
        if message:
            raise ValueError(f"it sent a header of {len(message)} bytes, wanted {_HEADER.size}")
        self._heartbeats_received += 1
        elapsed = self.last_received_at - self.connection.opened
        if self._heartbeats_received > _HEARTBEAT_BURST + _HEARTBEAT_RATE_FACTOR * elapsed / self.interval:
            raise ValueError(f"it sent {self._heartbeats_received} heartbeats, wanted one in {self.interval:g} s")
        return None

    def fill(self, array: np.ndarray) -> np.ndarray:
        """Receives into `array` the next bytes of an array that a header has announced, and returns `array`.

        The size of `array` must be a multiple of PIECE, or equal the number of bytes that remain.
        """
        for begin in range(0, array.size, PIECE):
            piece = array[begin : begin + PIECE].data
            length = self.connection.next_length(self.silence)
            self.connection.receive_into(piece[:length], self.silence)
            if length < len(piece) and not Compressor.decompress(bytes(piece[:length]), piece):
                raise ValueError(f"it announced a message of {length} bytes, wanted {len(piece)} or a compressed one")
            self.received += length
        return array

    def interrupt(self) -> None:
        """Shuts the socket down, which wakes all threads that wait on it."""
        with suppress(OSError):
            self.connection.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.interrupt()
        self.connection.close()


def printable(text: object) -> str:
    """Returns text from the peer in a form that is safe to log: truncated, and with only printable characters."""
    return "".join(each if each.isprintable() else "?" for each in str(text)[:MAX_NOTICE_BYTES])
