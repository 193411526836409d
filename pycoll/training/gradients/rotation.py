"""Orthogonal transforms that gather most of a gradient's energy in a few of its rows and columns.

The other elements are then small, so the same bits allow a finer quantization step. A transform is defined by a sketch:
a thin matrix that estimates the gradient's leading left and right singular vectors. Every rank computes the same bits
here on any processor, since nothing but the compiled kernels adds or multiplies. docs/internals/compression.md has the
method.
"""

import math
import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from ... import _core
from ...base.formats import check_version

VERSION = 1  # The version of a sketch, which is stored in its first element.
DIRECTIONS = 16
_SKETCH_DECAY = 0.5  # A sketch keeps this share of the one before.
_MIN_MAGNITUDE = 2.0**-40  # Smaller numbers could depend on whether a thread flushes subnormal ones to zero.


def _add_product(out: torch.Tensor, a: torch.Tensor, b: torch.Tensor, *, is_transposed: bool = False) -> torch.Tensor:
    """Adds a @ b, or a.T @ b, to `out`, and returns that."""
    if out.is_cuda:
        from ..._cuda import add_product

        add_product(out, a, b, is_transposed, torch.cuda.current_stream(out.device).cuda_stream)
    else:
        _core.add_product(out.numpy(), a.numpy(), b.numpy(), is_transposed)
    return out


def _product(a: torch.Tensor, b: torch.Tensor, *, is_transposed: bool = False) -> torch.Tensor:
    return _add_product(b.new_zeros(a.shape[is_transposed], b.shape[1]), a, b, is_transposed=is_transposed)


class _Basis:
    """The orthogonal matrix I + w @ v.T. Its columns at the indices `pivots` span the same space as `sketch`."""

    def __init__(self, sketch: np.ndarray, device: torch.device) -> None:
        v, w, norms, self.pivots = _core.find_reflections(sketch)
        self.v, self.w, self.norms = (torch.from_numpy(x).to(device) for x in (v, w, norms))

    def leading(self) -> torch.Tensor:
        """Returns the columns `pivots` of the orthogonal matrix."""
        unit = torch.zeros(self.v.shape, dtype=torch.float32, device="cpu")
        unit.numpy()[self.pivots, range(len(self.pivots))] = 1
        unit = unit.to(self.v.device)
        return _add_product(unit, self.w, _product(self.v, unit, is_transposed=True))


class Rotation:
    """Transforms a matrix X into L.T @ X @ R, with orthogonal L and R that are computed from a sketch.

    sketch: estimates of X's leading singular vectors. Its first row holds the format version. One row for each row of X
        follows, and then one for each column of X. It must not be modified.
    """

    def __init__(self, sketch: np.ndarray, rows: int, device: torch.device) -> None:
        self.sketch, self.checksum = sketch, zlib.crc32(sketch.data)
        self._left, self._right = _Basis(sketch[1 : 1 + rows], device), _Basis(sketch[1 + rows :], device)
        self._permutation = torch.from_numpy(_row_permutation(self._left.pivots)).to(device).unbind()

    def apply_(self, x: torch.Tensor) -> None:
        left, right = self._left, self._right
        _add_product(x, left.v, _product(left.w, x, is_transposed=True))
        _add_product(x, _product(x, right.w), right.v.T.contiguous())
        x.index_copy_(0, self._permutation[0], x.index_select(0, self._permutation[1]))
        self._spread_first_rows_(x)

    def undo_(self, x: torch.Tensor) -> None:
        left, right = self._left, self._right
        self._spread_first_rows_(x)
        x.index_copy_(0, self._permutation[1], x.index_select(0, self._permutation[0]))
        _add_product(x, _product(x, right.v), right.w.T.contiguous())
        _add_product(x, left.w, _product(left.v, x, is_transposed=True))

    def _spread_first_rows_(self, x: torch.Tensor) -> None:
        """Swaps pieces of the first rows, which hold the largest elements, with pieces spread over the whole matrix.

        This evens out the codec's blocks, which all get the same number of bits. A second call undoes the first.
        """
        count, (rows, columns) = self.sketch.shape[1], x.shape
        width = -(-columns // (rows // count))
        pieces = columns // width
        shape, down = (pieces, count, width), rows // pieces * columns
        first, others = (x.as_strided(shape, (step, columns, 1))[1:] for step in (width, down + width))
        kept = first.clone()
        first.copy_(others)
        others.copy_(kept)

    def next_sketch(self, mean: torch.Tensor) -> np.ndarray | None:
        """Returns the sketch after one step of subspace iteration, or None if `mean` is zero or not finite."""
        left, right = self._left.leading(), self._right.leading()
        before = torch.cat([left * self._left.norms, right * self._right.norms]).cpu().numpy()
        return _compute_sketch(mean, left, right, before * np.float32(_SKETCH_DECAY))


def first_sketch(mean: torch.Tensor) -> np.ndarray | None:
    """Returns a first sketch of the leading singular vectors of `mean`, or None if `mean` is zero or not finite.

    It takes one step of subspace iteration from random signs. They come from Philox's raw bits, which are the same in
    every NumPy version.
    """
    count = min(DIRECTIONS, *mean.shape)
    bits = np.random.Philox(0).random_raw(sum(mean.shape) * count).reshape(-1, count) & np.uint64(1)
    left, right = torch.from_numpy(2 * bits.astype(np.float32) - 1).to(mean.device).split(list(mean.shape))
    return _compute_sketch(mean, left, right, np.float32(0))


def is_sketch(sketch: Any, rows: int, columns: int) -> bool:
    """Returns whether this is a rotation sketch for a matrix of this shape, and not another codec's saved state."""
    shape = (1 + rows + columns, min(DIRECTIONS, rows, columns))
    return isinstance(sketch, np.ndarray) and sketch.shape == shape and sketch[0, 0] == VERSION


def check_sketches(factors: Mapping[str, torch.Tensor], parameters: Mapping[str, torch.Tensor], rank: int) -> None:
    """Raises InvalidArgument if a checkpoint has a rotation sketch in the format of a later release.

    The saved residual is rotated, so it is meaningless without its sketch. `factors` may also hold PowerSGD's factors,
    which are recognized by having a row for each column of the parameter's matrix.
    """
    for name, factor in factors.items():
        is_of_powersgd = factor.dim() == 2 and len(factor) == math.prod(parameters[name].shape[1:])
        first = float(factor.flatten()[0]) if factor.numel() and not is_of_powersgd else 0.0
        if first.is_integer() and first > VERSION:
            check_version("load_state_dict", f"the rotation sketch of '{name}'", int(first), VERSION, rank=rank)


def _compute_sketch(mean: torch.Tensor, left: torch.Tensor, right: torch.Tensor, before: Any) -> np.ndarray | None:
    sides = (
        _product(mean, _product(mean, left, is_transposed=True)).cpu().numpy(),
        _product(mean, _product(mean, right), is_transposed=True).cpu().numpy(),
    )
    largest = [np.abs(side).max() for side in sides]
    if not all(_MIN_MAGNITUDE**2 < each < np.inf for each in largest):
        return None
    # All steps weigh the same, whatever their loss scale, and also one with a spike.
    found = np.concatenate([side / each for side, each in zip(sides, largest, strict=True)]) + before
    found[np.abs(found) < _MIN_MAGNITUDE] = 0
    header = np.zeros_like(found[:1])
    header[0, 0] = VERSION
    return np.concatenate([header, found])


def _row_permutation(pivots: np.ndarray) -> np.ndarray:
    """Returns the target and source indices of the rows that must move for the pivots to come first."""
    first = np.arange(len(pivots))
    vacated, displaced = pivots[pivots >= len(pivots)], np.setdiff1d(first, pivots)
    return np.stack([[*first, *vacated], [*pivots, *displaced]])
