"""How many elements a wire holds, found before any memory is allocated for them. docs/wire.md has the layout."""

import struct

import numpy as np

from ..errors import TransportError
from .base import U32

_HEADER = struct.Struct("<5sB2xQQ4xI")  # magic and version, codec, count, bytes, check
_TOPK, _RANDOMK, _TILES = 6, 7, 9
_SMALL = 1 << 16  # elements for which a wrong header costs nothing


def element_count(wire: np.ndarray) -> int:
    """Of a wire of bytes. Raises TransportError where a large count does not fit it; the decoder looks closer."""
    if wire.size < _HEADER.size:
        return 0
    begin, codec, count, nbytes, check = _HEADER.unpack(wire[: _HEADER.size].tobytes())
    if begin != b"PCYW\1":  # the decoder says so before it looks at the count
        return 0
    there = wire.size - _HEADER.size
    if count <= max(16 * there, _SMALL):  # A dense payload has at least half a bit for each element.
        return count
    if nbytes > there:
        raise _refusal(f"cut off, {there} of {nbytes} bytes")
    # Four bytes stand for at most a block of top-k, or a tile.
    if count > {_TOPK: min(nbytes // 4 << 16, U32), _RANDOMK: U32, _TILES: nbytes // 4 << 12}.get(codec, 0):
        raise _refusal(f"its header claims {count} elements, which {nbytes} bytes cannot hold")
    # A sparse payload is rightly far shorter than its array, so only the checksum vouches for the count.
    computed = (_checksum(wire[_HEADER.size :][:nbytes]) + _checksum(wire[: _HEADER.size - 4], 4)) % (1 << 32)
    if computed != check:
        raise _refusal(f"corrupted, checksum is {computed}, header says {check}")
    return count


def _refusal(cause: str) -> TransportError:
    return TransportError(f"payload given to decode: {cause}")


def _checksum(data: np.ndarray, zeros: int = 0) -> int:
    """As csrc/kernels/checksum.h, of the bytes and so many zero bytes behind them."""
    nbytes = data.size + zeros
    words = np.zeros(-(-nbytes // 4), np.uint32)
    words.view(np.uint8)[: data.size] = data
    words += np.arange(words.size, dtype=np.uint32) * np.uint32(0x9E3779B1)
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35)):
        words ^= words >> shift
        words *= np.uint32(factor)
    return nbytes + int((words ^ (words >> 16)).sum(dtype=np.uint32))
