"""Reads a payload's element count from its header, before memory is allocated.

docs/internals/wire.md has the layout.
"""

import struct

import numpy as np

from ..errors import TransportError
from .base import U32

_HEADER = struct.Struct("<5sB2xQQ4xI")  # magic and version, codec, count, bytes, check
_TOPK, _RANDOMK, _TILES = 6, 7, 9
_UNCHECKED_COUNT = 1 << 16  # Up to so many elements, a wrong header wastes little memory.


def element_count(wire: np.ndarray) -> int:
    """Returns the element count in the header. Raises TransportError if a large count does not fit the payload.

    The decoder makes the full check.
    """
    if wire.size < _HEADER.size:
        return 0
    magic, codec, count, nbytes, check = _HEADER.unpack(wire[: _HEADER.size].tobytes())
    if magic != b"PCYW\1":  # The decoder reports this before it reads the count.
        return 0
    available = wire.size - _HEADER.size
    if count <= max(16 * available, _UNCHECKED_COUNT):  # A dense payload has at least half a bit for each element.
        return count
    if nbytes > available:
        raise _invalid_payload(f"cut off, {available} of {nbytes} bytes")
    # Four bytes stand for at most a block of top-k, or a tile.
    if count > {_TOPK: min(nbytes // 4 << 16, U32), _RANDOMK: U32, _TILES: nbytes // 4 << 12}.get(codec, 0):
        raise _invalid_payload(f"its header claims {count} elements, which {nbytes} bytes cannot hold")
    # A sparse payload is rightly far shorter than its array, so only the checksum vouches for the count.
    computed = (_checksum(wire[_HEADER.size :][:nbytes]) + _checksum(wire[: _HEADER.size - 4], 4)) % (1 << 32)
    if computed != check:
        raise _invalid_payload(f"corrupted, checksum is {computed}, header says {check}")
    return count


def _invalid_payload(cause: str) -> TransportError:
    return TransportError(f"payload given to decode: {cause}")


def _checksum(data: np.ndarray, zeros: int = 0) -> int:
    """Returns the checksum of csrc/kernels/checksum.h for `data` followed by `zeros` zero bytes."""
    nbytes = data.size + zeros
    words = np.zeros(-(-nbytes // 4), np.uint32)
    words.view(np.uint8)[: data.size] = data
    words += np.arange(words.size, dtype=np.uint32) * np.uint32(0x9E3779B1)
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35)):
        words ^= words >> shift
        words *= np.uint32(factor)
    return nbytes + int((words ^ (words >> 16)).sum(dtype=np.uint32))
