"""Tensors from their descriptions: the same bytes in every process, in any layout and of any class."""

import ctypes
import functools
import math
from typing import NamedTuple

import torch
from torch.distributed._functional_collectives import AsyncCollectiveTensor
from torch.utils._pytree import tree_map_only

PERIOD = 32749  # It is a prime, so that a block that lands at a wrong offset has other values.
MARGIN = 3  # So many elements lie before and after a view.
CONTIGUOUS = ("plain", "offset")


class Subclass(torch.Tensor):
    """It has torch's default __torch_function__."""


class Wrapper(torch.Tensor):
    """It has no memory of its own, and unwraps itself in the dispatcher."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, elem):
        self = cls._make_wrapper_subclass(cls, elem.shape, elem.stride(), dtype=elem.dtype)
        self.elem = elem
        return self

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        args, kwargs = tree_map_only(cls, lambda wrapper: wrapper.elem, (args, kwargs or {}))
        return func(*args, **kwargs)


KINDS = {
    "tensor": lambda x: x,
    "inference": lambda x: x,
    "requires_grad": lambda x: x.requires_grad_(),
    "parameter": lambda x: torch.nn.Parameter(x, x.is_floating_point()),
    "subclass": lambda x: x.as_subclass(Subclass),
    "wrapper": Wrapper,
    "async": AsyncCollectiveTensor,
    "meta": lambda x: x.to("meta"),
}


@functools.cache
def _pool(dtype: str) -> torch.Tensor:
    """Sums and products of up to four of these values are exact in every type, so their order does not matter."""
    picks = torch.randint(6, (2 * PERIOD,), generator=torch.Generator().manual_seed(0))
    values = torch.tensor([-3, -2, -1, 1, 2, 3])[picks]
    if dtype.startswith("complex"):
        values = values + 1j * values.flip(0)
    return values > 0 if dtype == "bool" else values.to(getattr(torch, dtype))


class Spec(NamedTuple):
    seed: int
    shape: tuple[int, ...]
    dtype: str
    layout: str = "plain"
    kind: str = "tensor"

    def memory(self) -> torch.Tensor:
        """Gloo takes many views for contiguous, so even an expanded one has room for all of its elements."""
        count = math.prod(self.shape) * (2 if self.layout in ("strided", "rows") else 1)
        count += 0 if self.layout == "plain" else 2 * MARGIN
        if count <= PERIOD:
            return _pool(self.dtype)[self.seed : self.seed + count].clone()
        return _pool(self.dtype)[self.seed : self.seed + PERIOD].repeat(count // PERIOD + 1)[:count].clone()

    def view(self, memory: torch.Tensor) -> torch.Tensor:
        if self.layout == "plain":
            return memory.resize_(self.shape)
        axes = range(len(self.shape))
        strides, stride = [0] * len(axes), 2 if self.layout == "strided" else 1
        for axis in {"transposed": axes, "channels_last": (1, 3, 2, 0)}.get(self.layout, axes[::-1]):
            strides[axis] = stride
            stride *= max(self.shape[axis], 1)
        if strides:
            strides[0] *= {"expanded": 0, "rows": 2}.get(self.layout, 1)
        view = memory.as_strided(self.shape, strides, MARGIN)
        return view.conj() if self.layout == "conj" else view._neg_view() if self.layout == "neg" else view

    def build(self) -> tuple[torch.Tensor, torch.UntypedStorage]:
        with torch.inference_mode(self.kind == "inference"):
            memory = self.memory()
            return KINDS[self.kind](self.view(memory)), memory.untyped_storage()


class Values(NamedTuple):
    """A tensor's elements, in a form that is quick to send and to compare."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes

    @classmethod
    def of(cls, tensor: torch.Tensor) -> Values:
        dense = tensor.detach().to_dense().resolve_conj().resolve_neg().contiguous()
        data = ctypes.string_at(dense.data_ptr(), dense.nbytes)
        return cls(str(dense.dtype).removeprefix("torch."), tuple(dense.shape), data)

    def flat(self) -> torch.Tensor:
        dtype = getattr(torch, self.dtype)
        return torch.frombuffer(bytearray(self.data), dtype=dtype) if self.data else torch.empty(0, dtype=dtype)

    def __repr__(self) -> str:
        return f"{self.dtype}{list(self.shape)} {self.flat()[:16].tolist()}"
