"""Many tensors in a few flat arrays, so that the number of kernels does not grow with that of the tensors."""

import itertools
import math
from collections.abc import Sequence

import torch

from ..checks.samples import SAMPLE_SIZE


class Segments:
    """Maps parameters to consecutive parts of a flat array.

    indices: the index of each part's parameter.
    counts: each part's number of elements.
    """

    def __init__(self, indices: Sequence[int], counts: Sequence[int], device: torch.device) -> None:
        *starts, self._count = itertools.accumulate(counts, initial=0)
        used = [part for part, count in enumerate(counts) if count]
        self._indices = torch.tensor([indices[part] for part in used], dtype=torch.int64, device=device)
        self._starts = torch.tensor([starts[part] for part in used], dtype=torch.int64, device=device)

    def spread(self, mask: torch.Tensor) -> torch.Tensor:
        """Expands a mask with one flag per parameter to a mask with one flag per element of the flat array.

        It avoids repeat_interleave, which would take 8 bytes per element.
        """
        marks = mask.index_select(0, self._indices).to(torch.int8)
        edges = marks.new_zeros(self._count).index_copy_(0, self._starts, marks.diff(prepend=marks.new_zeros(1)))
        return edges.cumsum_(0).view(torch.bool)


class TensorGroup:
    """Zeroed tensors that are views of one flat array, with the shapes and strides of the tensors in `like`.

    indices: the index of the parameter that each tensor belongs to.
    """

    def __init__(self, indices: list[int], like: Sequence[torch.Tensor]) -> None:
        counts = [each.numel() for each in like]
        self.indices, self.flat = indices, like[0].new_zeros(sum(counts))
        self.tensors = [
            part.as_strided(each.shape, torch.empty_like(each, device="meta").stride())
            for part, each in zip(self.flat.split(counts), like, strict=True)
        ]
        self.segments = Segments(indices, counts, self.flat.device)


def groups_of(tensors: Sequence[torch.Tensor], first: int) -> list[TensorGroup]:
    """Returns a TensorGroup for each dtype and memory layout in `tensors`. first: the parameter index of tensors[0].

    A foreach operation launches one kernel per tensor unless all tensors have one dtype, and matching operands have the
    same strides.
    """
    kinds: dict[object, list[int]] = {}
    for i, tensor in enumerate(tensors):
        kinds.setdefault((tensor.dtype, tensor.is_contiguous()), []).append(i)
    return [TensorGroup([first + i for i in kind], [tensors[i] for i in kind]) for kind in kinds.values()]


class Sampler:
    """Samples evenly spaced elements of tensors that have the shapes of `like`, through strided views."""

    def __init__(self, like: Sequence[torch.Tensor], groups: Sequence[TensorGroup]) -> None:
        self._template_tensors, self._groups = list(like), [group.indices for group in groups]
        self._strides = [_stride_of(each.numel()) for each in like]
        self._counts = [math.ceil(each.numel() / stride) for each, stride in zip(like, self._strides, strict=True)]
        places, start = torch.zeros(len(like), SAMPLE_SIZE, dtype=torch.int64), 1  # A zero pads the short rows.
        for i in itertools.chain(*self._groups):
            places[i, : self._counts[i]] = torch.arange(start, start + self._counts[i])
            start += self._counts[i]
        self._gather_indices = places.to(like[0].device) if like else places
        self._zero = self._gather_indices.new_zeros(1, dtype=torch.float32)

    def sample(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        """Returns one float32 row of sampled elements for each tensor."""
        parts = [torch.cat([self._view(i, tensors[i]) for i in indices]).float() for indices in self._groups]
        return torch.cat([self._zero, *parts]).take(self._gather_indices)

    def _view(self, i: int, tensor: torch.Tensor) -> torch.Tensor:
        # It has gaps, or the script has changed its memory format.
        if tensor.stride() != self._template_tensors[i].stride():
            tensor = torch.empty_like(self._template_tensors[i]).copy_(tensor)
        return tensor.as_strided((self._counts[i],), (self._strides[i],))


def _stride_of(count: int) -> int:
    """Returns a sampling stride that is coprime to any row length, so that a sample has many columns."""
    return next(s for s in itertools.count(max(math.ceil(count / SAMPLE_SIZE), 1)) if math.gcd(s, count) == 1)
