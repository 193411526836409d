"""Evens out the singular values of a pseudo-gradient's matrices.

A few directions of high curvature make up most of a mean update, and overshoot if the outer step is longer. In all
others the ranks' noise cancels, so there the mean is too short. With equal singular values one step suits both.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

# The Newton-Schulz iteration of Muon, as torch.optim.Muon has it. It takes singular values to about 0.7 to 1.2.
_A, _B, _C, _ITERATIONS = 3.4445, -4.7750, 2.0315, 5
_VOCABULARY, _ASPECT = 8192, 6  # The least rows of a table of tokens, and the least rows for each of its columns.


def orthogonalize_(flat: torch.Tensor, shapes: Sequence[torch.Size], gain: float) -> None:
    """In place, each matrix by itself. flat: tensors of these shapes, side by side.

    A matrix gets `gain` times its Frobenius norm. Vectors stay as they are, and so do tables of tokens, which would
    cost more than all the rest.
    """
    with torch.autocast(flat.device.type, enabled=False):
        for part, shape in zip(flat.split([shape.numel() for shape in shapes]), shapes, strict=True):
            if len(shape) > 1 and part.numel():
                matrix = part.view(shape[0], -1)
                rows, columns = matrix.shape
                if min(rows, columns) > 1 and rows < max(_VOCABULARY, _ASPECT * columns):
                    _orthogonalize_(matrix if rows <= columns else matrix.T, gain)


def _orthogonalize_(wide: torch.Tensor, gain: float) -> None:
    tiny = torch.finfo(wide.dtype).tiny
    norm = torch.linalg.matrix_norm(wide)
    x = wide / norm.clamp(min=tiny)
    for _ in range(_ITERATIONS):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=_B, alpha=_C), x, beta=_A)
    wide.copy_(x.mul_(gain * norm / torch.linalg.matrix_norm(x).clamp(min=tiny)))
