"""Buffers the parties' replies: all parties send at once, but the server sums their updates in client order."""

import tempfile
import threading
import weakref
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np

from ...base.formats import damaged
from ...runtime.security.data_keys import Cipher
from ...runtime.security.encrypted_streams import EncryptedReader, EncryptedWriter
from .channel import PIECE, Channel

MEMORY = 32 << 20  # bytes of all replies that wait in memory

_OPERATION, _NAME = "Federation.run", "a party's reply"


class ReplyStore:
    """Keeps replies in memory while there is room, and else in temporary files without a name. Any thread may use it.

    is_encrypted: each file gets a key of its own, which stays in memory.
    """

    def __init__(self, is_encrypted: bool) -> None:
        self._is_encrypted = is_encrypted
        self._free_bytes, self._lock = MEMORY, threading.RLock()  # A finalizer may run while the lock is held.

    def receive(self, channel: Channel, nbytes: int) -> Any:
        """Receives a reply's body, as an object that numpy.asarray() turns into uint8[nbytes].

        Raises as the channel does, and OSError for a full disk.
        """
        if self._reserve(nbytes):
            body = np.empty(nbytes, np.uint8)
            weakref.finalize(body, self._reserve, -nbytes)
            return channel.fill(body)
        return SpooledReply(pieces(channel, nbytes), Cipher() if self._is_encrypted else None)

    def _reserve(self, nbytes: int) -> bool:
        with self._lock:
            has_room = nbytes <= self._free_bytes
            self._free_bytes -= nbytes * has_room
            return has_room


class SpooledReply:
    """A reply in a temporary file. numpy.asarray() reads it, and raises InvalidArgument if the file has changed."""

    def __init__(self, parts: Iterable[memoryview], key: Cipher | None) -> None:
        self._key, self._nbytes, self._crc = key, 0, 0
        with ExitStack() as failure:
            self._file = file = failure.enter_context(tempfile.TemporaryFile())
            file.raw.name = f"the file with {_NAME} in {tempfile.gettempdir()}"  # type: ignore[attr-defined]
            if key:
                writer = EncryptedWriter(file, key, _NAME)
                self._nbytes = sum(map(writer.write, parts))
                writer.finish()
            else:
                for part in parts:
                    self._nbytes += file.write(part)
                    self._crc = zlib.crc32(part, self._crc)
                file.flush()
            weakref.finalize(self, failure.pop_all().close)

    def __array__(self, dtype: object = None, copy: object = None) -> np.ndarray:
        body = np.empty(self._nbytes, np.uint8)
        self._file.seek(0)
        if self._key:
            EncryptedReader(_OPERATION, self._file, self._key, _NAME).readinto(body)
        elif self._file.readinto(body.data) < self._nbytes or zlib.crc32(body.data) != self._crc:
            raise damaged(_OPERATION, self._file.name, "it is truncated, or its checksum does not match")
        return body


def pieces(channel: Channel, nbytes: int) -> Iterator[memoryview]:
    """Receives an array of `nbytes` bytes from the channel, and yields it in chunks that share one reused buffer."""
    scratch = np.empty(min(nbytes, PIECE), np.uint8)
    for begin in range(0, nbytes, PIECE):
        yield channel.fill(scratch[: nbytes - begin]).data
