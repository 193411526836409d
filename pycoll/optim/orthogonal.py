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


def add_orthogonalized_(matrix: torch.Tensor, gain: float, orthogonal_gain: float, batch_elements: int) -> None:
    """Replaces each block B of the matrix, in place, by gain * B + orthogonal_gain * |B| * O.

    O is B orthogonalized as in Muon and scaled to a Frobenius norm of 1. Blocks have at most 128 by 8192 elements.

    batch_elements: roughly how many elements are processed at once, which bounds the temporary memory.
    """
    tiny = torch.finfo(matrix.dtype).tiny
    with torch.autocast(matrix.device.type, enabled=False):
        for blocks in _batches(_as_wide_matrix(matrix), batch_elements):
            gram = _gram(blocks / _magnitude(blocks))
            gram /= _trace(gram).clamp_(min=tiny)
            identity = factor = torch.eye(gram.shape[1], dtype=gram.dtype, device=gram.device)
            # Each iteration multiplies a block from the left, so it can run on the small Gram matrix instead.
            for _ in range(_ITERATIONS):
                step = torch.baddbmm(gram, gram, gram, beta=_B, alpha=_C).add_(identity, alpha=_A)
                factor, gram = step @ factor, step @ gram @ step
            factor *= orthogonal_gain * _trace(gram).clamp_(min=tiny).rsqrt_()
            blocks.copy_(factor.add_(identity, alpha=gain) @ blocks)


def _as_wide_matrix(tensor: torch.Tensor) -> torch.Tensor:
    matrix = tensor.view(len(tensor), -1)
    return matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T


def _batches(wide: torch.Tensor, elements: int) -> Iterator[torch.Tensor]:
    """Yields three-dimensional views that cover the matrix with blocks of about equal size."""
    rows, columns = wide.shape
    height = math.ceil(rows / math.ceil(rows / _BLOCK_ROWS))
    whole = rows - rows % height
    for strip in wide.tensor_split(math.ceil(columns / _BLOCK_COLUMNS), dim=1):
        yield from strip[:whole].unflatten(0, (-1, height)).split(max(1, elements // (height * strip.shape[1])))
        if whole < rows:
            yield strip[None, whole:]


def _magnitude(matrices: torch.Tensor) -> torch.Tensor:
    """Returns a power of two near each matrix's largest entry.

    Dividing by it is exact, and keeps squares from underflowing.
    """
    largest = matrices.abs().amax((-2, -1), keepdim=True).clamp_(min=torch.finfo(matrices.dtype).tiny)
    return largest / (2 * torch.frexp(largest).mantissa)


def _gram(matrices: torch.Tensor) -> torch.Tensor:
    return matrices @ matrices.mT


def _trace(matrices: torch.Tensor) -> torch.Tensor:
    return matrices.diagonal(dim1=1, dim2=2).sum(1)[:, None, None]
