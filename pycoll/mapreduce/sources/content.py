"""Detects from a file's first bytes whether it is text, which encoding it has, and how its lines end."""

import codecs
import functools
import io
import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from ...base import files
from ...errors import InvalidArgument

_HEAD = 64 << 10  # bytes that are inspected, and that are transcoded at once
_LONE_CR = re.compile(rb"\r(?!\n)")


@dataclass(frozen=True)
class Content:
    """An open text file, positioned at its first byte, and its encoding.

    file: the text as bytes in `encoding`, with lines that end in LF.
    stored: the encoding on disk, which differs from `encoding` for a transcoded file, such as one in UTF-16.
    divisible: whether the file can be split, because a reader that starts in the middle decodes it correctly.
    """

    file: io.BufferedReader
    encoding: str
    stored: str
    divisible: bool


def is_utf8(encoding: str) -> bool:
    return codecs.lookup(encoding).name in ("utf-8", "utf-8-sig", "ascii")


def check_encoding(kind: str, encoding: str) -> None:
    try:
        "\n".encode(encoding)
    except LookupError, TypeError:
        raise InvalidArgument(f"{kind}: unknown encoding: {encoding}") from None


def lines_of(kind: str, url: str, file: io.BufferedReader, encoding: str, *, seekable: bool) -> Content:
    """Detects a file's encoding and line ends, and returns it as Content for reading by lines.

    A UTF-8 byte order mark is kept, so that byte offsets match the file's.
    """
    head = file.read(_HEAD)
    stored = _encoding_of(kind, url, head, encoding)
    pieces, wide = _pieces(head, file), "\n".encode(stored).removeprefix(codecs.BOM_UTF8) != b"\n"
    if wide:
        pieces = _transcoded(kind, url, pieces, stored)
        head = next(pieces, b"")
        pieces = itertools.chain([head], pieces)
    # Beside line feeds, a carriage return is part of its line, as in a log with progress bars.
    has_cr_line_ends = b"\n" not in head and b"\r" in head[:-1]
    if has_cr_line_ends:
        pieces = _cr_to_lf(pieces)
    divisible = seekable and not (wide or has_cr_line_ends) and stored == encoding
    if divisible:
        file.seek(0)
    return Content(file if divisible else _reader(pieces), "utf-8" if wide else stored, stored, divisible)


def text_of(kind: str, url: str, file: io.BufferedReader, encoding: str) -> io.TextIOWrapper:
    """Returns a file as a text stream, without a byte order mark and with its line ends unchanged."""
    head = file.read(_HEAD)
    stored = _encoding_of(kind, url, head, encoding)
    return io.TextIOWrapper(_reader(_pieces(head.removeprefix(codecs.BOM_UTF8), file)), stored, newline="")


def _encoding_of(kind: str, url: str, head: bytes, named: str) -> str:
    """Returns the encoding of a file that begins with `head`. A byte order mark overrules `named`, the user's choice.

    Raises InvalidArgument if the file is not text.
    """
    found = files.encoding_of(head)
    if found == "utf-8-sig":
        return named if is_utf8(named) else "utf-8"
    if found in ("utf-16", "utf-32"):
        return found
    if what := files.binary_format(head):
        raise InvalidArgument(f"{kind}: {url} is {what}, wanted text{_error_hint(url, what)}")
    if codecs.lookup(named).name in ("utf-16", "utf-32"):  # These names leave the byte order to a mark.
        return f"{codecs.lookup(named).name}-le" if found == "utf-8" else found
    if not is_utf8(named):
        return named
    if found != "utf-8":
        return found
    if b"\0" in head[: files.HEAD] and "\ufffd" in head[: files.HEAD].decode("utf-8", "replace")[:-1]:
        raise InvalidArgument(f"{kind}: {url} is a binary file, wanted text; if it is text, name its encoding=")
    return named


def _error_hint(url: str, what: str) -> str:
    if archive := re.match("a (tar|zip) archive", what):
        return f"; to read the files in it, name them: {archive[1]}://**::{url}"
    if what.startswith("compressed"):
        return "; a file is decompressed once, as the end of its name says: .gz, .bz2, .xz, .zst or .lz4"
    return "; read it with mapreduce.parquet()" if "Parquet" in what else ""


def _pieces(head: bytes, file: io.BufferedReader) -> Iterator[bytes]:
    return itertools.chain([head], iter(functools.partial(file.read, _HEAD), b""))


def _transcoded(kind: str, url: str, pieces: Iterator[bytes], encoding: str) -> Iterator[bytes]:
    """Yields the pieces, converted from `encoding` to UTF-8."""
    decoder, at = codecs.getincrementaldecoder(encoding)(), 0
    try:
        for piece in pieces:
            at += len(piece)
            yield decoder.decode(piece).encode()
        yield decoder.decode(b"", final=True).encode()
    except UnicodeDecodeError as error:
        where = at - len(error.object) + error.start
        raise InvalidArgument(f"{kind}: {url} is not {error.encoding} at byte {where}: {error.reason}") from None


def _cr_to_lf(pieces: Iterator[bytes]) -> Iterator[bytes]:
    held = b""  # a line feed may follow it in the next piece
    for piece in pieces:
        data = held + piece
        held = b"\r" if data.endswith(b"\r") else b""
        yield _LONE_CR.sub(b"\n", data.removesuffix(held))
    yield b"\n" if held else b""


def _reader(pieces: Iterator[bytes]) -> io.BufferedReader:
    return io.BufferedReader(_IteratorStream(pieces), _HEAD)


class _IteratorStream(io.RawIOBase):
    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces, self._unread = filter(None, pieces), memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, to: Any) -> int:
        self._unread = self._unread or memoryview(next(self._pieces, b""))
        count = min(len(to), len(self._unread))
        to[:count], self._unread = self._unread[:count], self._unread[count:]
        return count
