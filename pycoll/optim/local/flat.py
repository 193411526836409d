"""Copies of parameters in one flat array."""

from collections.abc import Collection, Sequence
from itertools import groupby

import torch

from ...base.device_arrays import raise_version
from .shards import local

_ROUNDED_AT_ONCE = 1 << 22  # elements


class Flat:
    """Copies parameters (of a DTensor, this rank's shard) into one flat array, and back.

    device: where the array is allocated; by default the parameters' device.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], device: str | None = None) -> None:
        self.parameters = parameters
        self.device = torch.device(device) if device else parameters[0].device if parameters else torch.device("cpu")
        self.shapes = [tensor.shape for tensor in self.tensors()]  # They are those of the shards.
        self.count = sum(shape.numel() for shape in self.shapes)
        double = any(p.dtype == torch.float64 for p in parameters)
        self.dtype = torch.float64 if double else torch.float32
        self._own_version_increments = [0] * len(parameters)

    def versions(self) -> list[int]:
        """Returns the parameters' version counters, without the increments that write() has caused."""
        return [
            parameter._version - own
            for parameter, own in zip(self.parameters, self._own_version_increments, strict=True)
        ]

    def tensors(self) -> list[torch.Tensor]:
        """Returns each parameter's local tensor. They are not cached, since a cast or `data = ...` replaces them."""
        return [local(parameter) for parameter in self.parameters]

    def read(self) -> torch.Tensor:
        """Returns a new flat array with the parameters' values."""
        values = torch.empty(self.count, dtype=self.dtype, device=self.device)
        self.read_into(values, range(len(self.parameters)))
        return values

    def read_into(self, values: torch.Tensor, indices: Collection[int]) -> None:
        """Copies the parameters with these indices into their parts of the flat array `values`."""
        if indices:
            _copy(self.split(values), self.tensors(), indices)

    def subtracted_from(self, start: torch.Tensor) -> torch.Tensor:
        """Returns the flat array `start` minus the parameters, as a new array.

        The result is exactly zero after write(start), even if that has rounded to the parameters' dtype.
        """
        values = self.read()
        end, pairs = 0, zip(self.parameters, self.shapes, strict=True)
        for dtype, neighbours in groupby(pairs, lambda pair: pair[0].dtype):
            begin, end = end, end + sum(shape.numel() for _, shape in neighbours)
            size = max(end - begin, 1) if dtype == start.dtype else _ROUNDED_AT_ONCE
            for part, first in zip(values[begin:end].split(size), start[begin:end].split(size), strict=True):
                torch.sub(first.detach().to(dtype), part, out=part)
        return values

    def write(self, values: torch.Tensor, skip: Collection[int] = ()) -> None:
        """Copies the flat array `values` into the parameters, except for those whose index is in `skip`."""
        indices, before = [i for i in range(len(self.parameters)) if i not in skip], self.versions()
        _copy(self.tensors(), self.split(values), indices)
        for i in indices:
            raise_version(self.parameters[i])  # A DTensor's counter is separate from its shard's.
        self._own_version_increments = [p._version - old for p, old in zip(self.parameters, before, strict=True)]

    def split(self, values: torch.Tensor) -> list[torch.Tensor]:
        """Returns each parameter's view of a flat array."""
        parts = values.detach().split([shape.numel() for shape in self.shapes])
        return [part.view(shape) for part, shape in zip(parts, self.shapes, strict=True)]


def _copy(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], indices: Collection[int]) -> None:
    """Copies the tensors with these indices. torch needs few kernels only for pairs of one kind."""
    kinds: dict[object, list[int]] = {}
    for i in indices:
        target, source = targets[i], sources[i]
        kinds.setdefault((target.dtype, source.dtype, target.stride() == source.stride()), []).append(i)
    for kind in kinds.values():
        torch._foreach_copy_([targets[i] for i in kind], [sources[i] for i in kind])
