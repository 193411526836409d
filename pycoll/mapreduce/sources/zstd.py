"""Reads Zstandard files by the package zstandard, whose own reader takes a file that was cut off for a whole one."""

from __future__ import annotations

import io
from typing import Any

_PIECE = 128 << 10  # bytes read at once
_STEP = 256  # bytes unpacked at once: the output has no limit, and four bytes can stand for 128 KiB


class ZstdReader(io.RawIOBase):
    """The bytes that all frames of a file hold.

    Raises EOFError if the last one is cut off, OSError if one is damaged.
    """

    def __init__(self, file: Any) -> None:
        import zstandard

        self._file, self._zstandard = file, zstandard
        self._frame: Any = None  # under way
        self._packed, self._plain = memoryview(b""), memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, to: Any) -> int:
        while not self._plain:
            self._packed = self._packed or memoryview(self._file.read(_PIECE))
            if not self._packed:
                if self._frame is not None:
                    raise EOFError("Compressed file ended before the end of its last frame")
                return 0
            self._frame = self._frame or self._zstandard.ZstdDecompressor().decompressobj()
            step = self._packed[:_STEP]
            try:
                self._plain = memoryview(self._frame.decompress(step))
            except self._zstandard.ZstdError as error:
                raise OSError(str(error)) from None
            self._packed = self._packed[len(step) - (len(self._frame.unused_data) if self._frame.eof else 0) :]
            if self._frame.eof:
                self._frame = None
        room = memoryview(to).cast("B")
        count = min(len(room), len(self._plain))
        room[:count] = self._plain[:count]
        self._plain = self._plain[count:]
        return count


__all__ = ["ZstdReader"]
