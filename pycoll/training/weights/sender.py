"""The root's copy of the weights that it sent last, and the patches from there to the current ones.

A patch has the gaps between changed elements and their differences, in exponential Golomb codes. A block gets none, and
travels in full, if three quarters of it have changed or the patch would exceed half of its size.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from ... import _core
from .blocks import BLOCK_BYTES, Block


class Delta(NamedTuple):
    """A block's digests before and after. The patch is empty if there is no change, too much, or no earlier version."""

    old: int
    new: int
    patch: bytes


class Sender:
    def __init__(self, sizes: list[int]) -> None:
        self.sizes = sizes
        self._begins = [0, *accumulate(sizes)]
        self._copy = np.empty(self._begins[-1], np.uint8)
        self._digests: dict[int, int] = {}  # Only blocks whose copy is complete have one.

    def content(self, batch: Sequence[int]) -> np.ndarray:
        """Returns the bytes of these blocks, whose numbers ascend. It is a view if they are consecutive."""
        if batch[-1] - batch[0] == len(batch) - 1:
            return self._copy[self._begins[batch[0]] : self._begins[batch[-1] + 1]]
        return np.concatenate([self.content([i]) for i in batch])

    def deltas(self, blocks: Sequence[Block]) -> Iterator[Delta]:
        """Yields the Delta of each block, and updates the root's copy."""
        scratch = np.empty(BLOCK_BYTES // 2, np.uint8)
        for i, block in enumerate(blocks):
            copy, old, length = self.content([i]), self._digests.pop(i, None), None
            if old is None:
                copy[:] = block.read()
            else:
                length = _core.encode_delta(copy, block.read(), block.width, scratch[: block.nbytes // 2])
            new = self._digests[i] = _core.block_digest(copy)
            yield Delta(old or 0, new, scratch[:length].tobytes() if length and new != old else b"")
