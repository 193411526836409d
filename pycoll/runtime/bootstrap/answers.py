"""The messages of one rendezvous round: the ranks' records and rank 0's answer. See docs/internals/wire.md."""

import struct
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise

from ... import errors
from ...errors import Error, TransportError
from ..control.connection import Connection

RETRY = b"~"  # Tells a rank of another job to retry, since its job may get the port next.
ACKNOWLEDGED = b"="  # Acknowledges a rank. A connection that ends before this was to a job that did not want the rank.
PARENT = b"^"  # Replaces ACKNOWLEDGED, and is followed by the parent that the rank must connect to.
_SUCCESS_MARK = b"+"
_RECORD_HEADER = struct.Struct("!II")  # a rank, and the number of its bytes


def pack_record(rank: int, data: bytes) -> bytes:
    """Returns one rank's record: a header with the rank and the length, and then `data`.

    The records of a subtree of the rendezvous tree are concatenated in any order.
    """
    return _RECORD_HEADER.pack(rank, len(data)) + data


def in_order(records: bytes, size: int) -> list[bytes]:
    """Returns every rank's bytes from concatenated records, in rank order.

    Raises TransportError if a rank has dropped out of the tree.
    """
    found, offset = {}, 0
    while offset < len(records):
        rank, count = _RECORD_HEADER.unpack_from(records, offset)
        offset += _RECORD_HEADER.size + count
        found[rank] = records[offset - count : offset]
    try:
        return [found[rank] for rank in range(size)]
    except KeyError as missing:
        raise has_ended(missing.args[0]) from None


def pack_all(everything: Sequence[bytes]) -> bytes:
    """Returns rank 0's answer to a rendezvous round: the bytes of all ranks, in rank order and compressed."""
    counts = struct.pack(f"!{len(everything)}I", *map(len, everything))
    return _SUCCESS_MARK + zlib.compress(counts + b"".join(everything), 1)


def unpack_all(answer: bytes, size: int) -> list[bytes]:
    """Returns every rank's bytes from rank 0's answer, or raises the error that the answer holds instead."""
    if not answer.startswith(_SUCCESS_MARK):
        raise error_in(answer)
    everything = zlib.decompress(answer[1:])
    if len(everything) == 4 * size:
        return [b""] * size
    ends = accumulate(struct.unpack_from(f"!{size}I", everything), initial=4 * size)
    return [everything[begin:end] for begin, end in pairwise(ends)]


def pack_error(error: Error) -> bytes:
    return f"-{type(error).__name__} {error}".encode()


def error_in(answer: bytes) -> Error:
    name, _, message = answer[1:].decode().partition(" ")
    return getattr(errors, name, TransportError)(message)


def has_ended(rank: int) -> TransportError:
    return TransportError(f"init: rank {rank} exited before all ranks had arrived")


def send_to(connections: Iterable[Connection], answer: bytes, seconds: float = 1) -> None:
    """Sends the answer on each connection. Errors are ignored, since the next read detects a closed connection."""
    for connection in connections:
        with suppress(OSError):
            connection.send(answer, seconds)
