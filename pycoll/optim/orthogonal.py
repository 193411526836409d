"""Evens out the singular values of matrices by Newton-Schulz iterations."""

import math
from collections.abc import Iterator

import torch

# The Newton-Schulz iteration of Muon, as torch.optim.Muon has it. It takes singular values to about 0.7 to 1.2.
_A, _B, _C, _ITERATIONS = 3.4445, -4.7750, 2.0315, 5
_BLOCK_ROWS, _BLOCK_COLUMNS = 128, 8192  # The rows decide the cost per element, and the columns bound the memory.


def is_matrix(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor has several rows and columns, counting all dimensions but the first as columns."""
    return tensor.dim() > 1 and 1 < len(tensor) < tensor.numel()


def add_orthogonalized_(matrices: torch.Tensor, gain: float, orthogonal_gain: float, batch_elements: int) -> None:
    """Replaces each block B of a stack of matrices, in place, by gain * B + orthogonal_gain * |B| * O.

    O is B orthogonalized as in Muon and scaled to a Frobenius norm of 1. Blocks have at most 128 by 8192 elements.

    matrices: the last two dimensions are the rows and the columns.
    batch_elements: roughly how many elements are processed at once, which bounds the temporary memory.
    """
    tiny, is_tall = torch.finfo(matrices.dtype).tiny, matrices.shape[-2] > matrices.shape[-1]

    def turned(x: torch.Tensor) -> torch.Tensor:
        return x.mT if is_tall else x

    with torch.autocast(matrices.device.type, enabled=False):
        for wide_blocks in _batches(turned(matrices), batch_elements):
            blocks = turned(wide_blocks)  # Temporaries keep the matrices' order in memory, so no copy transposes.
            magnitude = _magnitude(blocks)
            scaled = torch.div(blocks, magnitude, out=blocks.new_empty(blocks.shape)).view(-1, *blocks.shape[-2:])
            gram = _gram(turned(scaled))
            gram /= _trace(gram).clamp_(min=tiny)
            identity = factor = torch.eye(gram.shape[1], dtype=gram.dtype, device=gram.device)
            # Each iteration multiplies a block from the left, so it can run on the small Gram matrix instead.
            for _ in range(_ITERATIONS):
                step = torch.baddbmm(gram, gram, gram, beta=_B, alpha=_C).add_(identity, alpha=_A)
                factor, gram = step @ factor, step @ gram @ step
            factor *= orthogonal_gain * _trace(gram).clamp_(min=tiny).rsqrt_()
            factor.add_(identity, alpha=gain)
            torch.mul((scaled @ factor.mT if is_tall else factor @ scaled).view(blocks.shape), magnitude, out=blocks)
            del scaled


def _batches(wide: torch.Tensor, elements: int) -> Iterator[torch.Tensor]:
    """Yields views that cover wide matrices with blocks of about equal size, which are their last two dimensions."""
    rows, columns = wide.shape[-2:]
    height, strips = math.ceil(rows / math.ceil(rows / _BLOCK_ROWS)), math.ceil(columns / _BLOCK_COLUMNS)
    width, wider_strips = divmod(columns, strips)
    whole_rows, wider_columns = rows - rows % height, wider_strips * (width + 1)
    for part, each_width in (wide[..., :wider_columns], width + 1), (wide[..., wider_columns:], width):
        for area, each_height in (part[..., :whole_rows, :], height), (part[..., whole_rows:, :], rows % height):
            if area.numel():
                by_strip = area.unflatten(-1, (-1, each_width)).movedim(-2, -3)
                yield from _split(by_strip.unflatten(-2, (-1, each_height)), elements)


def _split(blocks: torch.Tensor, elements: int) -> Iterator[torch.Tensor]:
    """Yields views with at most so many elements, or with a single block."""
    each = math.prod(blocks.shape[1:])
    if each <= elements or blocks.dim() == 3:
        yield from blocks.split(max(1, elements // each))
    else:
        for part in blocks:
            yield from _split(part, elements)


def _magnitude(matrices: torch.Tensor) -> torch.Tensor:
    """Returns a power of two near each matrix's largest entry.

    Dividing by it is exact, and keeps squares from underflowing.
    """
    largest = torch.maximum(matrices.amax((-2, -1), keepdim=True), matrices.amin((-2, -1), keepdim=True).neg_())
    largest.clamp_(min=torch.finfo(matrices.dtype).tiny)
    return largest / (2 * torch.frexp(largest).mantissa)


def _gram(matrices: torch.Tensor) -> torch.Tensor:
    return matrices @ matrices.mT


def _trace(matrices: torch.Tensor) -> torch.Tensor:
    return matrices.diagonal(dim1=1, dim2=2).sum(1)[:, None, None]
