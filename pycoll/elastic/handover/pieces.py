"""Tensors as one row of bytes, cut into pieces that travel and are compared one by one."""

from collections.abc import Iterable

import numpy as np
import torch

from ... import _core

BYTES = 1 << 20  # of a piece; the last one has what is left


class Pieces:
    """Of contiguous tensors in host memory, which they are views of. Content is uint8[bytes]."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self._arrays = [array for array in map(bytes_of, tensors) if array.nbytes]
        self._ends = np.cumsum([array.nbytes for array in self._arrays], dtype=np.int64)
        self.bytes = int(self._ends[-1]) if self._arrays else 0

    def __len__(self) -> int:
        return count_of(self.bytes)

    def bytes_at(self, number: int) -> int:
        """Of one piece."""
        return min(BYTES, self.bytes - number * BYTES)

    def read(self, number: int) -> np.ndarray:
        """A piece, without a copy where it lies in one tensor."""
        parts = self._parts(number)
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    def write(self, number: int, content: np.ndarray) -> None:
        """Overwrites a piece."""
        at = 0
        for part in self._parts(number):
            part[:] = content[at : at + part.nbytes]
            at += part.nbytes

    def checksum(self, number: int) -> int:
        """64 bits of a piece, which do not depend on the machine."""
        return _core.checksum(self.read(number))

    def _parts(self, number: int) -> list[np.ndarray]:
        begin = number * BYTES
        end = begin + self.bytes_at(number)
        first, last = np.searchsorted(self._ends, [begin, end - 1], "right")
        parts = []
        for array, its_end in zip(self._arrays[first : last + 1], self._ends[first : last + 1].tolist(), strict=True):
            its_begin = its_end - array.nbytes
            parts.append(array[max(begin - its_begin, 0) : end - its_begin])
        return parts


def count_of(nbytes: int) -> int:
    """Pieces of so many bytes."""
    return -(-nbytes // BYTES)


def bytes_of(tensor: torch.Tensor) -> np.ndarray:
    """A view, uint8, of a contiguous tensor in host memory."""
    return np.asarray(tensor.detach().reshape(-1).view(torch.uint8).numpy())
