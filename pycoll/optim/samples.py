"""Samples of weights, which reveal a load at no cost in memory. Torch's version counter misses writes to ``.data``."""

from __future__ import annotations

import functools

import torch

_SIZE = 64
_STRIDE = 2654435761  # A large prime spreads the indices over rows and columns.


def sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """A copy of a few elements, which are at the same places in all tensors of this size."""
    return tensor.detach().take(sample_indices(tensor.numel(), tensor.device))


@functools.cache
def sample_indices(count: int, device: torch.device) -> torch.Tensor:
    """The places of a sample among `count` elements. The caller must not change them."""
    return torch.tensor([i * _STRIDE % count for i in range(min(count, _SIZE))], dtype=torch.int64, device=device)
