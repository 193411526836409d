"""Where each parameter's gradient or residual lies in the array that a collective takes."""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch

from ...codec.zero_pages import assign, torch_zeros


class Layout(Protocol):
    """An arrangement of parameters in one array. A key is whatever identifies a parameter, such as its tensor."""

    @property
    def keys(self) -> Collection[Any]:
        """The parameters, in the order of their gradients."""

    def zeros(self, dtype: torch.dtype) -> torch.Tensor:
        """Allocates a zero-filled array with this layout."""

    def read(self, array: torch.Tensor, key: Any) -> torch.Tensor:
        """Returns a parameter's part of the array, in the parameter's shape. It may be a view or a copy."""

    def write(self, array: torch.Tensor, key: Any, values: torch.Tensor) -> None:
        """Overwrites a parameter's part of the array."""


class FlatLayout:
    """Parameters at given offsets of a flat array. Each keeps its own strides, as its gradient does in a bucket."""

    def __init__(self, offsets: Mapping[torch.Tensor, int], count: int) -> None:
        self._offsets, self.count = offsets, count

    @classmethod
    def without_gaps(cls, parameters: Sequence[torch.Tensor]) -> FlatLayout:
        *offsets, count = itertools.accumulate((parameter.numel() for parameter in parameters), initial=0)
        return cls(dict(zip(parameters, offsets, strict=True)), count)

    @classmethod
    def among(cls, parameters: Sequence[torch.Tensor], is_chosen: Callable[[torch.Tensor], bool]) -> FlatLayout:
        """Returns the layout of `parameters` packed back to back, with a gap in place of each one not chosen."""
        whole = cls.without_gaps(parameters)
        return cls({key: offset for key, offset in whole._offsets.items() if is_chosen(key)}, whole.count)

    @property
    def keys(self) -> Collection[torch.Tensor]:
        return self._offsets.keys()

    def gaps(self) -> list[slice]:
        """Returns the ranges of elements that belong to no parameter."""
        begins, ends = self._offsets.values(), (offset + key.numel() for key, offset in self._offsets.items())
        return [slice(*gap) for gap in zip([0, *ends], [*begins, self.count], strict=True) if gap[0] < gap[1]]

    def zeros(self, dtype: torch.dtype) -> torch.Tensor:
        return torch_zeros((self.count,), dtype, next(iter(self.keys)).device)

    def read(self, array: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
        return view_of(array, self._offsets[key], key)

    def write(self, array: torch.Tensor, key: torch.Tensor, values: torch.Tensor) -> None:
        assign(self.read(array, key), values)


class RowMajorLayout(FlatLayout):
    """A FlatLayout that ignores the parameters' strides, as the checkpoints of the DDP hook do."""

    def read(self, array: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
        return array.narrow(0, self._offsets[key], key.numel()).view(key.shape)


class PartialLayout:
    """A layout that stores only some spans of a RowMajorLayout, back to back.

    Elements outside the spans read as zeros, and writes to them are ignored.
    """

    def __init__(self, whole: FlatLayout, spans: Sequence[slice]) -> None:
        self.whole, self._spans = whole, spans

    @property
    def keys(self) -> Collection[torch.Tensor]:
        return self.whole.keys

    def gaps(self) -> list[slice]:
        return [place for gap in self.whole.gaps() for _, place in self._overlaps(gap.start, gap.stop - gap.start)]

    def zeros(self, dtype: torch.dtype) -> torch.Tensor:
        return torch_zeros((sum(span.stop - span.start for span in self._spans),), dtype, next(iter(self.keys)).device)

    def read(self, array: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
        """Returns a parameter's part as a copy in host memory, so that a GPU never holds more than the spans."""
        values = torch_zeros((key.numel(),), array.dtype, "cpu")
        for part, place in self._overlaps(self.whole._offsets[key], key.numel()):
            values[part] = array[place]
        return values.view(key.shape)

    def write(self, array: torch.Tensor, key: torch.Tensor, values: torch.Tensor) -> None:
        for part, place in self._overlaps(self.whole._offsets[key], key.numel()):
            array[place] = values.reshape(-1)[part]

    def _overlaps(self, begin: int, count: int) -> Iterator[tuple[slice, slice]]:
        """Yields each span's overlap with the `count` elements from `begin` on, as a pair of slices.

        The first slice is relative to `begin`, and the second indexes the packed array.
        """
        packed = 0
        for span in self._spans:
            first, end = max(begin, span.start), min(begin + count, span.stop)
            if first < end:
                yield slice(first - begin, end - begin), slice(packed + first - span.start, packed + end - span.start)
            packed += span.stop - span.start


def is_dense(tensor: torch.Tensor) -> bool:
    """True if the elements fill their memory without gap or overlap, in whatever order (channels_last, transposed)."""
    expected = 1
    for stride, extent in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if extent != 1:
            if stride != expected:
                return False
            expected *= extent
    return True


def stored_shape(parameter: torch.Tensor) -> tuple[int, int]:
    """Returns the rows and columns of the parameter's gradient as it is stored in a bucket."""
    sides = [(stride, size) for stride, size in zip(parameter.stride(), parameter.shape, strict=True) if size > 1]
    rows = max(sides, default=(1, 1))[1]
    return rows, parameter.numel() // rows


def view_of(memory: torch.Tensor, begin: int, parameter: torch.Tensor) -> torch.Tensor:
    """Returns a view of flat memory with the parameter's shape, and with its strides if they leave no gaps."""
    # A gradient with its parameter's strides keeps the optimizer's elementwise loops fast.
    if is_dense(parameter):
        return memory.as_strided(parameter.shape, parameter.stride(), memory.storage_offset() + begin)
    return memory[begin : begin + parameter.numel()].view(parameter.shape)
