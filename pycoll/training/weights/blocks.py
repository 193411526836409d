"""Cuts tensors into blocks. Each block has its own digest, and is updated by its own patch (encoded difference)."""

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from ... import _core
from ...base.device_arrays import torch_of
from .aliases import in_shared_memory, overlapping
from .tensors import Tensor

BLOCK_BYTES = 256 << 10  # Two versions fit in the L2 cache, so a digest after coding costs no pass over memory.


class Block:
    """A slice of a tensor, which is hashed and updated as a unit.

    If other ranks tie tensors that are separate on this rank, the block has a view into each of those tensors.
    """

    def __init__(self, tensors: Sequence[Tensor], views: Sequence[Any], *, may_overlap: bool, is_shared: bool) -> None:
        self.tensors, self._views = tensors, views
        self.name = " and ".join(f"'{tensor.name}'" for tensor in tensors)
        self.may_overlap = may_overlap  # Writing another block may change this one.
        self.is_shared = is_shared  # Another receiver may be writing the same update into it.
        self.nbytes: int = views[0].nbytes
        self.width = math.gcd(views[0].itemsize, 4)

    def read(self) -> np.ndarray:
        """Returns the bytes in row-major order: the block's memory if it is contiguous and on the host, else a copy."""
        return _bytes_of(self._views[0])

    def write(self, content: np.ndarray) -> None:
        for view in self._views:
            _write(view, content)

    def patch(self, patch: bytes, sign: int, digest: int) -> None:
        """Applies a patch if `sign` is 1, or undoes it if `sign` is -1.

        digest: the expected digest of the result. A block in shared memory is written only if the result matches it,
            since another receiver may have applied the same patch already.
        """
        content = self.read().copy() if self.is_shared else self.read()
        _core.apply_delta(content, patch, self.width, sign)
        if not self.is_shared or _core.block_digest(content) == digest:
            self.write(content)

    def save(self) -> list[np.ndarray]:
        return [_bytes_of(view).copy() for view in self._views]

    def restore(self, saved: Sequence[np.ndarray]) -> None:
        for view, content in zip(self._views, saved, strict=True):
            _write(view, content)

    def digests(self) -> list[int]:
        return [_core.block_digest(_bytes_of(view)) for view in self._views]

    def views_agree(self) -> bool:
        return len(self._views) == 1 or len(set(self.digests())) == 1


def blocks_of(tensors: Sequence[Tensor], groups: Sequence[Sequence[int]], ties: dict[int, int]) -> list[Block]:
    """Cuts each group of tied tensors into blocks. ties: the result of ties_of() on this rank."""
    blocks, overlaps, shared = [], overlapping(tensors, ties), in_shared_memory(tensors)
    for group in groups:
        tied = [tensors[i] for i in group]
        separate = [tensors[i].bits for i in group if i not in ties]
        make = partial(Block, tied, may_overlap=not overlaps.isdisjoint(group), is_shared=not shared.isdisjoint(group))
        blocks += [make(views) for views in zip(*map(_cut_into_blocks, separate), strict=True)]
    return blocks


def _cut_into_blocks(x: Any) -> list[Any]:
    """Cuts an array into blocks by its shape alone, since strides may differ between ranks."""
    if x.nbytes <= BLOCK_BYTES or not x.ndim:
        return [x] if x.nbytes else []
    if rows := BLOCK_BYTES * len(x) // x.nbytes:
        return [x[at : at + rows] for at in range(0, len(x), rows)]
    return [view for row in range(len(x)) for view in _cut_into_blocks(x[row, ...])]


def _write(view: Any, content: np.ndarray) -> None:
    if isinstance(view, np.ndarray):
        view[...] = content.view(view.dtype).reshape(view.shape)  # NumPy skips a copy onto itself.
    else:
        torch = torch_of(view)
        with torch.inference_mode():  # A tensor that was made in this mode can be written only in it.
            view.copy_(torch.from_numpy(content).to(view.device).view(view.dtype).view(view.shape))


def _bytes_of(view: Any) -> np.ndarray:
    return (view if isinstance(view, np.ndarray) else view.cpu().numpy()).ravel().view(np.uint8)
