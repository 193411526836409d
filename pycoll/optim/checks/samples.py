"""Small samples of weights, which reveal that a script has overwritten the weights, without a full copy of them.

Torch's version counter is not enough, since it misses writes to ``.data``.
"""

import functools
import math

import torch

SAMPLE_SIZE = 128


def sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a copy of a few elements, which are at the same places in all tensors of this size."""
    return tensor.detach().take(sample_indices(tensor.numel(), tensor.device))


@functools.cache
def sample_indices(count: int, device: torch.device) -> torch.Tensor:
    """Returns the flat indices at which a tensor of `count` elements is sampled. The caller must not change them.

    They cover rows and columns evenly: their stride is about 0.618 * count, and coprime to any row length.
    """
    stride = int(count * (math.sqrt(5) - 1) / 2)
    while math.gcd(stride, count) != 1:
        stride += 1
    return torch.arange(SAMPLE_SIZE if count else 0, device=device) * stride % max(count, 1)
