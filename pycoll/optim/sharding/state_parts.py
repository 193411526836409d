"""Converts between the optimizer state of whole parameters and that of their parts."""

import copy
from collections.abc import Sequence
from typing import Any, Protocol

import torch

from ...errors import InvalidArgument
from ...training.gradients.layout import view_of

State = dict[str, Any]  # The state of one parameter, as in torch's state_dict()["state"]
Part = tuple[int, int, State]  # (begin, end, the state of these units of a parameter)


class Cut(Protocol):
    """A way to shard a parameter: as a sequence of `length` units (elements or rows), each of the shape `unit`.

    A shard is a range of these units.
    """

    parameter: torch.Tensor
    length: int
    unit: torch.Size
    owner: str  # The class that cuts, for error messages.
    remedy: str  # The option that keeps a parameter whole.

    def unfold(self, tensor: torch.Tensor) -> torch.Tensor:
        """Converts a tensor of the parameter's shape to the shape (length, *unit)."""
        ...

    def fold(self, units: torch.Tensor) -> torch.Tensor:
        """Converts a tensor of the shape (length, *unit) back to the parameter's shape."""
        ...


class Elements(Cut):
    """Shards a parameter between any two elements, in memory order. A shard's state tensors are flat."""

    unit = torch.Size([])
    owner, remedy = "ShardedOptimizer", 'split="parameters"'

    def __init__(self, parameter: torch.Tensor) -> None:
        self.parameter, self.length = parameter, parameter.numel()

    def unfold(self, tensor: torch.Tensor) -> torch.Tensor:
        flat = tensor.new_empty(self.length)
        view_of(flat, 0, self.parameter).copy_(tensor)
        return flat

    def fold(self, units: torch.Tensor) -> torch.Tensor:
        return view_of(units, 0, self.parameter)


class Rows(Cut):
    """Shards a parameter along its first dimension. A scalar counts as one row."""

    owner, remedy = "ParameterServer", "piece_bytes as large as the parameter"

    def __init__(self, parameter: torch.Tensor) -> None:
        self.parameter, self.length = parameter, len(parameter) if parameter.dim() else 1
        self.unit = parameter.shape[1:]

    def unfold(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.reshape(self.length, *self.unit)

    def fold(self, units: torch.Tensor) -> torch.Tensor:
        return units.view(self.parameter.shape)


def assemble(parts: Sequence[Part], cut: Cut, begin: int, end: int) -> State:
    """Returns the optimizer state of a parameter's elements or rows `begin` to `end`, copied from the shards `parts`.

    Tensors with one value per parameter element are sliced and joined, with zeros where no shard has them. Anything
    else, a step count for example, is taken from the first shard. Returns {} if `parts` is empty. Raises
    InvalidArgument if a state tensor cannot be sliced; see check_parts().
    """
    check_parts(parts, cut, begin, end)
    state: State = {}
    for key, value in parts[0][2].items() if parts else ():
        if not _is_per_element(value, parts[0], cut):
            state[key] = copy.deepcopy(value)
            continue
        units = value.new_zeros((end - begin, *cut.unit))
        for first, last, own in parts:
            low, high = max(begin, first), min(end, last)
            if low < high:
                source = cut.unfold(own[key]) if _is_whole(first, last, cut) else own[key]
                units[low - begin : high - begin] = source[low - first : high - first]
        state[key] = cut.fold(units) if _is_whole(begin, end, cut) else units
    return state


def check_parts(parts: Sequence[Part], cut: Cut, begin: int, end: int) -> None:
    """Raises InvalidArgument if the parameter is cut and a state tensor is neither per element nor a scalar."""
    if not parts or (_is_whole(begin, end, cut) and _is_whole(parts[0][0], parts[0][1], cut)):
        return
    for key, value in parts[0][2].items():
        if isinstance(value, torch.Tensor) and value.numel() > 1 and not _is_per_element(value, parts[0], cut):
            shape = list(_shape(parts[0], cut))
            raise InvalidArgument(
                f"{cut.owner}: '{key}' of the optimizer's state is {list(value.shape)}, wanted {shape} or one number, "
                f"because the parameter is cut; {cut.remedy} keeps it whole"
            )


def missing(parts: Sequence[Part], begin: int, end: int) -> int:
    """Returns how many of the elements or rows `begin` to `end` are in none of `parts`, which must not overlap."""
    return end - begin - sum(max(0, min(end, last) - max(begin, first)) for first, last, _ in parts)


def _is_whole(begin: int, end: int, cut: Cut) -> bool:
    return (begin, end) == (0, cut.length)


def _shape(part: Part, cut: Cut) -> torch.Size:
    """Returns the shape of a state tensor that has one value for each element of the part."""
    begin, end, _ = part
    return cut.parameter.shape if _is_whole(begin, end, cut) else torch.Size([end - begin, *cut.unit])


def _is_per_element(value: Any, part: Part, cut: Cut) -> bool:
    return isinstance(value, torch.Tensor) and value.shape == _shape(part, cut)
