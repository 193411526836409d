"""The flat arrays that error reset exchanges, and the foreach operations between them and the weights.

The number of operations in a step grows with the number of dtypes and of elements, but not of tensors. On a GPU, torch
still launches several kernels for a long list, and one for each non-contiguous tensor, such as a channels_last filter.
"""

from collections.abc import Collection
from typing import NamedTuple

import torch

from ...training.gradients.fragments import FRAGMENTS, fragment_of
from .tensor_groups import Segments
from .two_weights import Tensors, TwoWeights


class _Parts(NamedTuple):
    """Views of one fragment's rows, for each parameter of a TensorGroup that has elements in that fragment."""

    indices: list[int]
    spares: Tensors
    changes: Tensors
    errors: Tensors


class FragmentBuffers:
    """The two flat float32 buffers in which error reset averages one fragment (a quarter of each tensor's rows).

    "changes" holds this rank's parameter changes, and after the all-reduce their mean. "errors" receives the codec's
    compression error. In each method, `step` counts the all-reduces and so selects the fragment.
    """

    def __init__(self, weights: TwoWeights) -> None:
        self._weights = weights
        spares = [[fragment_of(spare, fragment) for spare in weights.spares] for fragment in range(FRAGMENTS)]
        counts = [[part.numel() for part in parts] for parts in spares]
        device = weights.spares[0].device if weights.spares else torch.device("cpu")
        memory = torch.empty(2, max(map(sum, counts)), dtype=torch.float32, device=device)
        self._arrays = [(memory[0, : sum(each)], memory[1, : sum(each)]) for each in counts]
        self._segments = [Segments(range(len(each)), each, device) for each in counts]
        self._parts: list[list[_Parts]] = []
        for parts, arrays in zip(spares, self._arrays, strict=True):
            views = parts, *(_split(array, parts) for array in arrays)
            used = ([i for i in group.indices if parts[i].numel()] for group in weights.groups)
            self._parts.append([_Parts(ids, *([each[i] for i in ids] for each in views)) for ids in used if ids])

    def arrays(self, step: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the flat buffers of this step's fragment: the parameter changes, and their compression errors."""
        return self._arrays[step % FRAGMENTS]

    def fill(self, step: int) -> None:
        """Sets the changes to this rank's own weights minus the shared ones, and the errors to zero."""
        for parts in self._parts[step % FRAGMENTS]:
            if self._weights.is_own:
                torch._foreach_copy_(parts.changes, self._in_model(parts, step))
                torch._foreach_sub_(parts.changes, parts.spares)
            else:
                torch._foreach_copy_(parts.changes, parts.spares)
        self.arrays(step)[1].zero_()

    def read_shared(self, step: int) -> torch.Tensor:
        """Returns a flat copy of this step's fragment of the weights that all ranks share."""
        shared = self._weights.spares if self._weights.is_own else self._weights.weights()
        return torch.cat([fragment_of(each, step).flatten() for each in shared])

    def clear(self, step: int, indices: Collection[int], mask: torch.Tensor | None) -> None:
        """Zeroes the mean changes and compression errors of the parameters in `indices`, and of those set in `mask`."""
        # Adding a negative zero changes no bit.
        for parts in self._parts[step % FRAGMENTS] if indices else ():
            for i, mean, error in zip(parts.indices, parts.changes, parts.errors, strict=True):
                if i in indices:
                    mean.fill_(-0.0)
                    error.fill_(-0.0)
        if mask is not None:
            elements = self._segments[step % FRAGMENTS].spread(mask)
            for array in self.arrays(step):
                array.masked_fill_(elements, -0.0)

    def add_to_shared(self, step: int) -> None:
        """Adds the mean changes to the ranks' shared weights. Call it while the model holds this rank's own weights."""
        for parts in self._parts[step % FRAGMENTS]:
            _add_(parts.spares, parts.changes)

    def set_own(self, step: int, errors: torch.Tensor) -> None:
        """Sets this step's fragment of the model to the shared weights plus `errors`, which must be one of arrays()."""
        for parts in self._parts[step % FRAGMENTS]:
            own = self._in_model(parts, step)
            unsent = parts.errors if errors is self.arrays(step)[1] else parts.changes
            if errors.is_cuda:
                torch._foreach_copy_(own, parts.spares)
                _add_(own, unsent)
            else:  # This saves a pass, which on the CPU costs more than the calls.
                for weights, shared, error in zip(own, parts.spares, unsent, strict=True):
                    torch.add(shared, error, out=weights)

    def _in_model(self, parts: _Parts, step: int) -> Tensors:
        """Returns views of the fragment in the model. They are not cached, since a script may assign to `data`."""
        return [fragment_of(self._weights.named[i][1].data, step) for i in parts.indices]


def _split(flat: torch.Tensor, like: Tensors) -> Tensors:
    parts = flat.split([each.numel() for each in like]) if like else ()
    return [part.view(each.shape) for part, each in zip(parts, like, strict=True)]


def _add_(weights: Tensors, changes: Tensors) -> None:
    """Adds `changes` to `weights` in float32, and rounds once.

    16-bit GPU weights go through a float32 copy, since only a foreach copy handles two dtypes in one kernel.
    """
    if weights[0].dtype == torch.float32 or not weights[0].is_cuda:
        torch._foreach_add_(weights, changes)
        return
    sums = [torch.empty_like(each) for each in changes]
    torch._foreach_copy_(sums, weights)
    torch._foreach_add_(sums, changes)
    torch._foreach_copy_(weights, sums)
