"""Reads text and JSON files in the common encodings, with limits on their size, and replaces files atomically."""

import codecs
import errno
import fcntl
import gzip
import itertools
import json
import os
import re
import secrets
import string
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from ..errors import InvalidArgument
from .checksums import take_checksum

MOST_BYTES = 16 << 20
MOST_DEPTH = 200  # of JSON's arrays and objects; Python's parser overflows its stack at about 1000
MOST_EXPANSION = 200  # of gzip beyond MOST_BYTES; timelines expand 10 to 40 times, and deflate can reach 1032
HEAD = 4096  # bytes that tell what a file is

_BLOCK_BYTES = 1 << 20
_LOCK_SECONDS = 10.0
_SIGNATURES = {
    rb".{257}ustar(\x0000|  \0)": "a tar archive",
    rb"PK(\x03\x04|\x05\x06)": "a zip archive (or a spreadsheet, which is one)",
    rb"7z\xbc\xaf\x27\x1c": "a 7z archive",
    rb"Rar!\x1a\x07": "a RAR archive",
    rb"\x1f\x8b\x08": "compressed with gzip",
    rb"BZh[1-9](1AY&SY|\x17rE8P\x90)": "compressed with bzip2",
    rb"\xfd7zXZ\0": "compressed with xz",
    rb"\x28\xb5\x2f\xfd": "compressed with zstd",
    rb"\x04\x22\x4d\x18": "compressed with LZ4",
    rb"PAR1\x15": "a Parquet file",
    rb"ARROW1\0": "an Arrow file",
    rb"\x93NUMPY": "a NumPy file",
    rb"\x89HDF\r\n": "an HDF5 file",
    rb"SQLite format 3\0": "an SQLite database",
    rb"\xd0\xcf\x11\xe0": "a Microsoft Office file",
    rb"%PDF-\d": "a PDF file",
    rb"\x89PNG\r\n|\xff\xd8\xff[\xdb\xe0-\xef]": "an image",
    rb"\x80[\x04\x05]\x95|\x80[\x02\x03][c\]}(]": "a pickle",
}
_NON_STRUCTURAL_BYTES = bytes(set(range(256)) - set(b'"[]{}'))
_DEPTH_CHANGES = bytes.maketrans(b"[{]}", b"\1\1\xff\xff")


def encoding_of(head: bytes | bytearray) -> str:
    """Detects from a file's first bytes whether it is UTF-8, UTF-16 or UTF-32.

    Returns the name of a Python codec that also removes any byte order mark.
    """
    found = json.detect_encoding(head)
    # Without a mark, the byte order rests on one NUL byte, with which a log or a binary file may begin too.
    if found.endswith(("-le", "-be")) and not re.fullmatch("[\x01-\xff]+", head[:16].decode(found, "replace")):
        return "utf-8"
    return found


def decode(data: bytes | bytearray) -> str:
    """Returns the text of a whole file. Raises UnicodeDecodeError for damaged UTF-16 or UTF-32."""
    try:
        return data.decode(encoding_of(data))
    except UnicodeDecodeError as error:
        if error.encoding != "utf-8":
            raise
        return data.removeprefix(codecs.BOM_UTF8).decode("cp1252", "replace")  # what Windows saves as "ANSI"


def binary_format(head: bytes) -> str | None:
    """Returns the format that a file's first bytes show, such as "a tar archive", or None."""
    return next((name for pattern, name in _SIGNATURES.items() if re.match(pattern, head, re.DOTALL)), None)


def read_text(operation: str, path: str | os.PathLike[str], *, limit: int = MOST_BYTES, rank: int | None = None) -> str:
    """Returns the text of a file or pipe of at most `limit` bytes, with no byte order mark and "\\n" as line end.

    The file may be UTF-8, UTF-16, UTF-32 or else Windows-1252, and may be compressed with gzip. Raises InvalidArgument
    if it is too large, damaged, not text, or unreadable; in the last case, `__cause__` is the OSError.
    """
    try:
        return _load_text(path, limit).replace("\r\n", "\n").replace("\r", "\n")
    except (OSError, ValueError, MemoryError) as error:
        raise _read_error(operation, path, error, rank) from (error if isinstance(error, OSError) else None)


def read_json(operation: str, path: str | os.PathLike[str], *, limit: int = MOST_BYTES, rank: int | None = None) -> Any:
    """Reads a file as read_text() does, and returns it parsed as JSON. It may nest at most MOST_DEPTH levels deep."""
    return _load_json(operation, path, limit, rank)[1]


def read_checked_json(operation: str, path: str | os.PathLike[str], *, limit: int = MOST_BYTES) -> tuple[Any, bool]:
    """Returns a JSON file's value without the checksum entry, and whether the checksum is correct or absent.

    A mismatch does not raise here, so that the caller can first run its own checks. Their errors are more specific:
    they can name a newer format version or the entry that is wrong.
    """
    text, value = _load_json(operation, path, limit, None)
    return value, take_checksum(text.replace("\r\n", "\n"), value)


def _load_json(operation: str, path: str | os.PathLike[str], limit: int, rank: int | None) -> tuple[str, Any]:
    try:
        text = _load_text(path, limit)
        if not text or text.isspace():
            raise ValueError("is empty, wanted JSON")
        return text, parse_json(text)
    except (OSError, ValueError, MemoryError) as error:
        raise _read_error(operation, path, error, rank) from (error if isinstance(error, OSError) else None)


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yields a temporary path to write to. If the block succeeds, that file atomically replaces `path`.

    Raises OSError if the file system fails, or if `path` is not a regular file, such as a device or a pipe.
    """
    path = path.resolve()
    if path.exists() and not path.is_file():
        raise OSError(errno.EINVAL, "Not a regular file", str(path))
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name(f".{secrets.token_hex(8)}.draft")
    try:
        yield draft
        draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)


@contextmanager
def folder_lock(folder: Path) -> Iterator[None]:
    """Holds a file lock on a folder during a short block that reads and replaces a file.

    If the lock cannot be acquired within _LOCK_SECONDS, the block runs without it.
    """
    with ExitStack() as stack:
        with suppress(OSError):
            stack.callback(os.close, descriptor := os.open(folder, os.O_RDONLY))
            until = time.monotonic() + _LOCK_SECONDS
            while time.monotonic() < until:
                with suppress(BlockingIOError):
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(0.01)
        yield


def sync(path: Path) -> None:
    """Calls fsync on a file or a folder. Raises OSError if that fails.

    A power failure can undo a rename until the file's folder has been synced.
    """
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def parse_json(text: str, depth: int = MOST_DEPTH) -> Any:
    """Parses JSON with a limit on its nesting depth.

    Raises a ValueError whose message is meant to follow the file's name, as in "is not JSON: ...".
    """
    if len(text) > depth and text.count("[") + text.count("{") > depth and _too_deep(text, depth):
        raise ValueError(f"nests arrays and objects more than {depth} deep, which is the limit")
    try:
        return json.loads(text)
    except json.JSONDecodeError as error:
        place = f"line {error.lineno}, column {error.colno}" if "\n" in text else f"column {error.colno}"
        if error.pos >= len(text.rstrip()) or error.msg.startswith("Unterminated string"):
            raise ValueError(f"is truncated: its JSON is unfinished at {place}") from None
        raise ValueError(f"is not JSON: {error.msg.removesuffix(' at')} at {place}") from None
    except ValueError:
        raise ValueError("has a whole number with more digits than Python reads") from None
    except RecursionError:
        raise ValueError("nests arrays and objects too deep for what is left of Python's stack") from None


def _too_deep(text: str, depth: int) -> bool:
    plain = text.encode("ascii", "ignore").replace(b"\\\\", b"").replace(b'\\"', b"")
    # Dropping two quotes in a row keeps every bracket on its side of the strings, and leaves little to split.
    marks = plain.translate(_DEPTH_CHANGES, _NON_STRUCTURAL_BYTES).replace(b'""', b"")
    steps = memoryview(b"".join(marks.split(b'"')[::2])).cast("b")
    return depth + 1 in itertools.accumulate(steps)


def _read_error(operation: str, path: str | os.PathLike[str], error: Exception, rank: int | None) -> InvalidArgument:
    cause = str(error)
    if isinstance(error, OSError):
        cause = f"cannot be read: {error.strerror or error}"
    elif isinstance(error, UnicodeDecodeError):
        cause = f"begins as {error.encoding.upper()} but is invalid at byte {error.start}"
    elif isinstance(error, MemoryError):
        cause = "is too large for the memory of this process"
    return InvalidArgument(f"{operation}: {'' if rank is None else f'on rank {rank} '}{os.fspath(path)} {cause}")


def _load_text(path: str | os.PathLike[str], limit: int) -> str:
    blocks = _read_blocks(path, limit)
    data = bytearray(next(blocks, b""))
    head = bytes(data[:HEAD])
    if kind := binary_format(head):
        raise ValueError(f"is {kind}, wanted text")
    if b"\0" in head and encoding_of(head) == "utf-8":
        raise ValueError("has NUL bytes, wanted text")
    for block in blocks:
        data += block
    return decode(data)


def _read_blocks(path: str | os.PathLike[str], limit: int) -> Iterator[bytes]:
    """Yields the content of a file in blocks, unpacked if it is compressed with gzip."""
    with Path(path).open("rb") as file:
        stored = os.fstat(file.fileno()).st_size  # 0 for a pipe
        packed = file.peek(2).startswith(b"\x1f\x8b")
        stream = gzip.GzipFile(fileobj=file) if packed else file
        size = 0
        try:
            while block := stream.read(_BLOCK_BYTES):
                size += len(block)
                if max(size, stored) > limit:
                    raise ValueError(f"{'expands to' if packed else 'has'} more than the limit of {limit:,} bytes")
                if packed and stored and size > max(MOST_BYTES, MOST_EXPANSION * file.tell()):
                    raise ValueError(f"expands to more than {MOST_EXPANSION} times its size, which is the limit")
                yield block
        except EOFError:
            raise ValueError("is truncated: its gzip stream has no end") from None
        except (gzip.BadGzipFile, zlib.error) as error:
            raise ValueError(f"is damaged: its gzip stream cannot be unpacked ({error})") from None


def trimmed(secret: str) -> str:
    """Strips white space and a byte order mark from a secret, since one that was read from a file may have them.

    A secret that consists only of such characters is returned unchanged, so that the job still has a key.
    """
    return secret.strip(string.whitespace + "\ufeff\xa0") or secret
