"""Where replies wait for their turn. All parties send at once, and the server adds in the order of their numbers."""

from __future__ import annotations

import mmap
import tempfile
import threading
import weakref
from collections.abc import Iterator
from contextlib import ExitStack
from typing import IO, Any

import numpy as np

from ...security.data_keys import Cipher
from ...security.encrypted_streams import EncryptedReader, EncryptedWriter
from .channel import PIECE, Channel

MEMORY = 32 << 20  # bytes of all replies that wait in memory

_NAME = "a party's reply"


class ReplyStore:
    """Keeps replies in memory while there is room, and else in temporary files without a name. Any thread may use it.

    is_encrypted: each file gets a key of its own, which stays in memory.
    """

    def __init__(self, is_encrypted: bool) -> None:
        self._is_encrypted = is_encrypted
        self._room, self._lock = MEMORY, threading.RLock()  # A collection may free an array while it is held.

    def receive(self, channel: Channel, nbytes: int) -> Any:
        """What numpy.asarray() makes uint8[nbytes] of. Raises as the channel does, and OSError for a full disk."""
        if self._reserve(nbytes):
            body = np.empty(nbytes, np.uint8)
            weakref.finalize(body, self._reserve, -nbytes)
            return channel.fill(body)
        with ExitStack() as stack:
            file = stack.enter_context(tempfile.TemporaryFile())
            if not self._is_encrypted:
                file.writelines(pieces(channel, nbytes))
                file.flush()
                # Its pages count as the process's memory only once they are read.
                return np.frombuffer(mmap.mmap(file.fileno(), nbytes, access=mmap.ACCESS_COPY), np.uint8)
            key = Cipher()
            writer = EncryptedWriter(file, key, _NAME)
            writer.writelines(pieces(channel, nbytes))
            writer.finish()
            stack.pop_all()
            return _Encrypted(file, key, nbytes)

    def _reserve(self, nbytes: int) -> bool:
        with self._lock:
            has_room = nbytes <= self._room
            self._room -= nbytes * has_room
            return has_room


class _Encrypted:
    def __init__(self, file: IO[bytes], key: Cipher, nbytes: int) -> None:
        self._file, self._key, self._nbytes = file, key, nbytes
        weakref.finalize(self, file.close)

    def __array__(self, dtype: object = None, copy: object = None) -> np.ndarray:
        body = np.empty(self._nbytes, np.uint8)
        self._file.seek(0)
        EncryptedReader("Federation.run", self._file, self._key, _NAME).readinto(body)
        return body


def pieces(channel: Channel, nbytes: int) -> Iterator[memoryview]:
    """Of an array that was announced. Each is overwritten by the next."""
    scratch = np.empty(min(nbytes, PIECE), np.uint8)
    for begin in range(0, nbytes, PIECE):
        yield channel.fill(scratch[: nbytes - begin]).data
