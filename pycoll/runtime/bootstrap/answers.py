"""What goes to rank 0 in a round of a rendezvous, and what it answers. See docs/wire.md."""

import struct
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise

from ... import errors
from ...errors import Error, TransportError
from ..control.connection import Connection

AGAIN = b"~"  # the answer to a rank of another job, which may have the port next
HEARD = b"="  # before the first answer; without it, a connection that ends was to a job that had no use for it
PARENT = b"^"  # in place of HEARD; the rank that is to be called follows
_ALL = b"+"
_RECORD = struct.Struct("!II")  # a rank, and the number of its bytes


def pack_record(rank: int, mine: bytes) -> bytes:
    """Those of a subtree are joined, in any order."""
    return _RECORD.pack(rank, len(mine)) + mine


def in_order(records: bytes, size: int) -> list[bytes]:
    """Every rank's bytes. Raises TransportError if a rank has dropped out of the tree."""
    found, offset = {}, 0
    while offset < len(records):
        rank, count = _RECORD.unpack_from(records, offset)
        offset += _RECORD.size + count
        found[rank] = records[offset - count : offset]
    try:
        return [found[rank] for rank in range(size)]
    except KeyError as missing:
        raise has_ended(missing.args[0]) from None


def pack_all(everything: Sequence[bytes]) -> bytes:
    """The answer that has every rank's bytes."""
    counts = struct.pack(f"!{len(everything)}I", *map(len, everything))
    return _ALL + zlib.compress(counts + b"".join(everything), 1)


def unpack_all(answer: bytes, size: int) -> list[bytes]:
    """Raises the error that the answer has in place of every rank's bytes."""
    if not answer.startswith(_ALL):
        raise error_in(answer)
    everything = zlib.decompress(answer[1:])
    if len(everything) == 4 * size:
        return [b""] * size
    ends = accumulate(struct.unpack_from(f"!{size}I", everything), initial=4 * size)
    return [everything[begin:end] for begin, end in pairwise(ends)]


def pack_error(error: Error) -> bytes:
    return f"-{type(error).__name__} {error}".encode()


def error_in(answer: bytes) -> Error:
    name, _, sentence = answer[1:].decode().partition(" ")
    return getattr(errors, name, TransportError)(sentence)


def has_ended(rank: int) -> TransportError:
    return TransportError(f"init: rank {rank} exited before all ranks had arrived")


def send_to(connections: Iterable[Connection], answer: bytes, seconds: float = 1) -> None:
    """Whoever has ended is noticed when its connection is read."""
    for connection in connections:
        with suppress(OSError):
            connection.send(answer, seconds)
