"""The root's side of broadcast_weights(): a copy of the weights sent last, and patches from it to the current ones.

A patch lists the gaps between changed elements and the differences of their values, in exponential Golomb codes. A
block gets no patch, and is sent in full, if three quarters of it have changed or the patch would exceed half of its
size.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from ... import _core
from .blocks import BLOCK_BYTES, Block


class Delta(NamedTuple):
    """A block's digests before and after an update, and the patch between the two versions.

    The patch is empty if the block is unchanged, has changed too much, or has no earlier version.
    """

    old: int
    new: int
    patch: bytes


class Sender:
    def __init__(self, sizes: list[int]) -> None:
        self.sizes = sizes
        self._block_offsets = [0, *accumulate(sizes)]
        self._last_sent_weights = np.empty(self._block_offsets[-1], np.uint8)
        self._digests: dict[int, int] = {}  # Only blocks whose copy is complete have one.

    def content(self, batch: Sequence[int]) -> np.ndarray:
        """Returns the concatenated bytes of the blocks with the ascending indices `batch`; a view if consecutive."""
        if batch[-1] - batch[0] == len(batch) - 1:
            return self._last_sent_weights[self._block_offsets[batch[0]] : self._block_offsets[batch[-1] + 1]]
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
