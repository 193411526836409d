"""Copies of parameters in one flat array."""

from collections.abc import Collection, Sequence

import torch

from .shards import local, overwrite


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
        parts = self.split(values) if indices else []
        for i in indices:
            parts[i].copy_(local(self.parameters[i]))

    def subtracted_from(self, start: torch.Tensor) -> torch.Tensor:
        """Returns the flat array `start` minus the parameters, as a new array.

        The result is exactly zero after write(start), even if that has rounded to the parameters' dtype.
        """
        values = self.read()
        for part, first, parameter in zip(self.split(values), self.split(start), self.parameters, strict=True):
            torch.sub(first.to(parameter.dtype), part, out=part)
        return values

    def write(self, values: torch.Tensor, skip: Collection[int] = ()) -> None:
        """Copies the flat array `values` into the parameters, except for those whose index is in `skip`."""
        for i, (part, parameter) in enumerate(zip(self.split(values), self.parameters, strict=True)):
            if i not in skip:
                before = parameter._version
                overwrite(parameter, part)
                self._own_version_increments[i] += parameter._version - before

    def split(self, values: torch.Tensor) -> list[torch.Tensor]:
        """Returns each parameter's view of a flat array."""
        parts = values.detach().split([shape.numel() for shape in self.shapes])
        return [part.view(shape) for part, shape in zip(parts, self.shapes, strict=True)]
