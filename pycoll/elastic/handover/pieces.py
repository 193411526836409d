"""Tensors as one byte string, cut into pieces that are sent and compared one by one."""

from collections.abc import Iterable

import numpy as np
import torch

from ... import _core

BYTES = 1 << 20  # per piece; the last piece has the remainder


class Pieces:
    """Views contiguous host tensors as one byte string, in pieces of 1 MiB. A piece is a uint8 array."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self._arrays = [array for array in map(bytes_of, tensors) if array.nbytes]
        self._end_offsets = np.cumsum([array.nbytes for array in self._arrays], dtype=np.int64)
        self.bytes = int(self._end_offsets[-1]) if self._arrays else 0

    def __len__(self) -> int:
        return count_of(self.bytes)

    def bytes_at(self, number: int) -> int:
        """Returns the size in bytes of piece `number`."""
        return min(BYTES, self.bytes - number * BYTES)

    def read(self, number: int) -> np.ndarray:
        """Returns the bytes of piece `number`, without a copy if the piece lies within one tensor."""
        parts = self._views_of_piece(number)
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    def write(self, number: int, content: np.ndarray) -> None:
        """Copies `content` into the tensor memory that piece `number` covers."""
        offset = 0
        for part in self._views_of_piece(number):
            part[:] = content[offset : offset + part.nbytes]
            offset += part.nbytes

    def checksum(self, number: int) -> int:
        """Returns a piece's 64-bit checksum, which does not depend on the machine."""
        return _core.checksum(self.read(number))

    def _views_of_piece(self, number: int) -> list[np.ndarray]:
        begin = number * BYTES
        end = begin + self.bytes_at(number)
        first, last = np.searchsorted(self._end_offsets, [begin, end - 1], "right")
        parts = []
        for array, array_end in zip(
            self._arrays[first : last + 1], self._end_offsets[first : last + 1].tolist(), strict=True
        ):
            array_begin = array_end - array.nbytes
            parts.append(array[max(begin - array_begin, 0) : end - array_begin])
        return parts


def count_of(nbytes: int) -> int:
    """Returns the number of pieces that hold `nbytes` bytes."""
    return -(-nbytes // BYTES)


def bytes_of(tensor: torch.Tensor) -> np.ndarray:
    """Returns a uint8 view of a contiguous tensor in host memory."""
    return np.asarray(tensor.detach().reshape(-1).view(torch.uint8).numpy())
