"""Encrypted streams with random access. See docs/reference/security.md.

`cryptography` decrypts a message only from its start, so each MiB is encrypted as a separate message, a segment. Each
segment is bound to its number and the stream's name. The last segment is shorter than the others, and may be empty, so
truncation is detected.
"""

import io
import os
from typing import IO, Any

from ...base.formats import damaged
from .data_keys import CHUNK, OVERHEAD, TAG_BYTES, Cipher

SEGMENT = 1 << 20
STORED_SEGMENT = OVERHEAD + SEGMENT + (SEGMENT // CHUNK + 1) * TAG_BYTES


def _context(name: str, segment: int) -> bytes:
    return f"pycoll segment {segment} of {name}".encode()


class EncryptedWriter(io.RawIOBase):
    """Encrypts and appends to `file`, which it leaves open. Without finish(), the stream counts as truncated."""

    def __init__(self, file: IO[bytes], key: Cipher, name: str) -> None:
        self._file, self._key, self._name = file, key, name
        self._position = 0
        self._encryptor = key.encryptor(_context(name, 0))

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: Any) -> int:
        whole = left = memoryview(data).cast("B")
        while left:
            room = SEGMENT - self._position % SEGMENT
            piece, left = left[:room], left[room:]
            self._file.write(self._encryptor.update(piece))
            self._position += len(piece)
            if len(piece) == room:
                self._file.write(self._encryptor.finalize())
                self._encryptor = self._key.encryptor(_context(self._name, self._position // SEGMENT))
        return len(whole)

    def finish(self) -> None:
        """Ends the stream, and syncs the file to disk."""
        self._file.write(self._encryptor.finalize())
        self._file.flush()
        os.fsync(self._file.fileno())


class EncryptedReader(io.RawIOBase):
    """Decrypts `file` from its position to its end, and leaves it open. It returns only authenticated bytes.

    Raises InvalidArgument, whose message begins with `operation`, if the file was altered or truncated.
    """

    def __init__(self, operation: str, file: IO[bytes], key: Cipher, name: str) -> None:
        self._operation, self._file, self._key, self._name = operation, file, key, name
        self._begin, self._position = file.tell(), 0
        self._end = file.seek(0, os.SEEK_END)
        self._last_segment_number = (self._end - self._begin) // STORED_SEGMENT
        self._recent_segments: dict[int, bytes] = {}  # two segments, since readers of zip files go back and forth
        self._size = self._last_segment_number * SEGMENT + len(self._read_segment(self._last_segment_number))

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        position = offset + (0, self._position, self._size)[whence]
        if position < 0:
            raise OSError(f"cannot seek to byte {position}")
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        room, done = memoryview(buffer).cast("B"), 0
        while done < len(room) and self._position < self._size:
            number, offset = divmod(self._position, SEGMENT)
            piece = memoryview(self._read_segment(number))[offset : offset + len(room) - done]
            room[done : done + len(piece)] = piece
            done += len(piece)
            self._position += len(piece)
        return done

    def _read_segment(self, number: int) -> bytes:
        if number not in self._recent_segments:
            begin = self._file.seek(self._begin + number * STORED_SEGMENT)
            end = min(begin + STORED_SEGMENT, self._end)
            plain = self._key.decrypt(self._file.read(end - begin), _context(self._name, number))
            if plain is None:
                raise damaged(self._operation, self._file.name, self._describe_damage(number, begin, end))
            if len(self._recent_segments) == 2:
                del self._recent_segments[next(iter(self._recent_segments))]
            self._recent_segments[number] = plain
        return self._recent_segments[number]

    def _describe_damage(self, number: int, begin: int, end: int) -> str:
        if end - begin < OVERHEAD + TAG_BYTES:
            return f"it is truncated after {end} bytes"
        flaw = f"its bytes {begin} to {end} were changed, reordered, or taken from another file"
        return f"it is truncated, or {flaw}" if number == self._last_segment_number else flaw
