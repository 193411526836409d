"""Small samples of weights, which reveal that a script has overwritten the weights, without a full copy of them.

Torch's version counter is not enough, since it misses writes to ``.data``.
"""

import functools
import math
from collections.abc import Sequence

import torch

SAMPLE_SIZE = 128
# Up to so many elements, a copy of a whole tensor among others costs less than an operation of its own.
_CPU_COPY_LIMIT, _GPU_COPY_LIMIT = 1 << 10, 1 << 16


def sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a copy of a few elements, which are at the same places in all tensors of this size."""
    return tensor.detach().take(sample_indices(tensor.numel(), tensor.device))


class SampleRows:
    """Takes the sample_of() many tensors of one device, in one operation for each large tensor and two for the rest.

    counts: each tensor's number of elements.
    """

    def __init__(self, counts: Sequence[int], device: torch.device) -> None:
        self.device = device
        limit, host = _CPU_COPY_LIMIT if device.type == "cpu" else _GPU_COPY_LIMIT, torch.device("cpu")
        self._indices = [sample_indices(count, device) if count > limit else None for count in counts]
        self._has_empty = not all(counts)
        rows, start = [], 0
        for count in counts:
            if count > limit:
                rows.append(torch.arange(start, start + SAMPLE_SIZE, device=host))
            else:  # An empty tensor's row repeats the zero at the end.
                rows.append(
                    start + sample_indices(count, host) if count else torch.full([SAMPLE_SIZE], -1, device=host)
                )
            start += SAMPLE_SIZE if count > limit else count
        self._places = torch.stack(rows).to(device)

    @torch.no_grad()
    def of(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        """Returns one row of samples for each tensor."""
        parts = [x.flatten() if at is None else x.take(at) for x, at in zip(tensors, self._indices, strict=True)]
        return torch.cat([*parts, parts[0].new_zeros(1)] if self._has_empty else parts).take(self._places)


@functools.cache
def sample_indices(count: int, device: torch.device) -> torch.Tensor:
    """Returns the flat indices at which a tensor of `count` elements is sampled. The caller must not change them.

    They cover rows and columns evenly: their stride is about 0.618 * count, and coprime to any row length.
    """
    stride = int(count * (math.sqrt(5) - 1) / 2)
    while math.gcd(stride, count) != 1:
        stride += 1
    return torch.arange(SAMPLE_SIZE if count else 0, device=device) * stride % max(count, 1)
