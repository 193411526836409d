"""torch's tensors as arrays of the core: in place where that can be, else copies that go back when all is done.

Here is also looked at what torch does not look at. A rank whose tensors are wrong raises InvalidArgument.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch

from .._core import is_plain
from ..device_arrays import check_storage, has_kernels
from ..errors import InvalidArgument
from ..logger import log

#: Element types that the core knows. Others can be moved, as bytes, but not reduced.
KNOWN = {
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128, torch.bool),
    *(torch.int8, torch.int16, torch.int32, torch.int64, torch.uint8),
    *(getattr(torch, name) for name in ("uint16", "uint32", "uint64") if hasattr(torch, name)),  # since torch 2.3
}


@functools.cache
def _runs_kernels(device: int) -> bool:
    """Whether pycoll has kernels for the GPU with this number."""
    if not has_kernels():
        return False
    from .. import _cuda

    if why := _cuda.why_no_kernels(device):
        log.warning("%s; its tensors go through host memory", why)
    return not why


def can_reach(tensor: torch.Tensor) -> bool:
    """True if the core reads and writes memory of the tensor's device. That of others passes through the host."""
    return tensor.is_cpu or (tensor.is_cuda and _runs_kernels(tensor.get_device()))


def lies_ready(tensor: torch.Tensor) -> bool:
    """True if the core can read and write the tensor where it is."""
    return is_plain(tensor) or (
        can_reach(tensor)
        and tensor.layout is torch.strided
        and tensor.is_contiguous()
        and not tensor.requires_grad
        and tensor.dtype in KNOWN
        and not (tensor.is_conj() or tensor.is_neg())
    )


def width(tensor: torch.Tensor) -> int:
    """Elements of the core in one of the tensor's: its bytes, if it travels as bytes."""
    return 1 if tensor.dtype in KNOWN else tensor.element_size()


def only(operation: str, things: Sequence[Any]) -> Any:
    """The one thing in a list, where torch would take one for each device."""
    if len(things) != 1:
        raise InvalidArgument(f"{operation}: got {len(things)} tensors, wanted one: a rank has one device")
    return things[0]


class Staging:
    """The tensors of one operation. What is not usable in place is copied: here before, by `copy_back` after it."""

    __slots__ = ("_copies", "inputs", "operation")

    def __init__(self, operation: str) -> None:
        self.operation = operation
        self._copies: list[tuple[torch.Tensor, torch.Tensor]] = []
        self.inputs: list[torch.Tensor] = []  # what is read

    def read(self, tensor: torch.Tensor) -> torch.Tensor:
        """For operations that read the tensor."""
        self.inputs.append(tensor)
        if lies_ready(tensor):
            return tensor  # The core checks the storage of what it is given.
        check_storage(self.operation, tensor)
        return _read(tensor)

    def write(self, tensor: torch.Tensor) -> torch.Tensor:
        """For operations that overwrite the tensor: in place, or new memory of unknown contents."""
        if lies_ready(tensor):
            return tensor
        check_storage(self.operation, tensor)
        if can_reach(tensor) and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()):
            return _as_known(tensor.detach())
        copy = torch.empty(tensor.shape, dtype=tensor.dtype, device=_place(tensor))
        self._copies.append((tensor, copy))
        return _as_known(copy)

    def update(self, tensor: torch.Tensor) -> torch.Tensor:
        """For operations in place."""
        self.inputs.append(tensor)
        place = self.write(tensor)
        if self._copies and self._copies[-1][0] is tensor:
            self._copies[-1][1].copy_(tensor.detach())
        return place

    def read_all(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        """The elements of all tensors, one after the other."""
        self._want_one_type(tensors)
        self.inputs += tensors
        joined = _joined(tensors)
        return torch.cat([_read(t).reshape(-1) for t in tensors]) if joined is None else joined

    def write_all(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        """Memory for the elements of all tensors, one after the other."""
        self._want_one_type(tensors)
        joined = _joined(tensors)
        if joined is not None:
            return joined
        whole = torch.empty(sum(t.numel() for t in tensors), dtype=tensors[0].dtype, device=_place(tensors[0]))
        for tensor, part in zip(tensors, whole.split([t.numel() for t in tensors]), strict=True):
            self._copies.append((tensor, part.view(tensor.shape)))
        return _as_known(whole)

    @property
    def has_copies(self) -> bool:
        """True if copy_back() has something to do."""
        return bool(self._copies)

    def copy_back(self) -> None:
        """What was written into copies goes into the tensors."""
        if not self._copies:
            return
        with torch.no_grad():
            for tensor, copy in self._copies:
                tensor.copy_(copy)
                if copy.is_cuda:  # made on the stream of the call, and gone now
                    copy.record_stream(torch.cuda.current_stream(copy.device))
        self._copies = []

    # ---- Checks

    def want(self, tensor: torch.Tensor, dtype: torch.dtype, count: int) -> None:
        if tensor.dtype != dtype or tensor.numel() != count:
            got = f"{tensor.dtype}[{tensor.numel()}]"
            raise InvalidArgument(f"{self.operation}: got {got}, wanted {dtype}[{count}]")

    def one_each(self, tensors: list[Any], ranks: int) -> list[Any]:
        if len(tensors) != ranks:
            raise InvalidArgument(f"{self.operation}: got {len(tensors)} tensors, wanted one for each of {ranks} ranks")
        return tensors

    def split(self, tensor: torch.Tensor, sizes: Sequence[int], which: str, ranks: int) -> list[int]:
        """Elements of the core for each rank: sizes are along the first dimension, none means equal."""
        rows = tensor.size(0) if tensor.dim() else 1
        if not sizes:
            if rows % ranks:
                raise InvalidArgument(f"{self.operation}: {rows} rows of {which} do not divide by {ranks} ranks")
            sizes = [rows // ranks] * ranks
        if len(sizes) != ranks or sum(sizes) != rows:
            raise InvalidArgument(f"{self.operation}: {which}_split_sizes {list(sizes)} do not split {rows} rows")
        row = tensor.numel() // rows * width(tensor) if rows else 0
        return [size * row for size in sizes]

    def _want_one_type(self, tensors: Sequence[torch.Tensor]) -> None:
        for tensor in tensors:
            check_storage(self.operation, tensor)
        if any(t.dtype != tensors[0].dtype for t in tensors):
            types = ", ".join(str(t.dtype) for t in tensors)
            raise InvalidArgument(f"{self.operation}: got tensors of {types}, wanted one element type")
        if any(t.device != tensors[0].device for t in tensors):
            places = ", ".join(str(t.device) for t in tensors)
            raise InvalidArgument(f"{self.operation}: got tensors on {places}, wanted one device")


def _place(tensor: torch.Tensor) -> torch.device:
    """Where a copy of the tensor lies that the core can use."""
    return tensor.device if can_reach(tensor) else torch.device("cpu")


def _read(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if lies_ready(tensor) else _as_known(_plain(tensor))


def _plain(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to(_place(tensor)).resolve_conj().resolve_neg().contiguous()


def _as_known(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if tensor.dtype in KNOWN else tensor.reshape(-1).view(torch.uint8)


def _joined(tensors: Sequence[torch.Tensor]) -> torch.Tensor | None:
    """The tensors as one, if they lie in memory one behind the other."""
    first = tensors[0]
    end, storage = first.data_ptr(), first.untyped_storage()._cdata
    for tensor in tensors:
        if not lies_ready(tensor) or tensor.data_ptr() != end:
            return None
        if tensor.untyped_storage()._cdata != storage:
            return None
        end += tensor.numel() * tensor.element_size()
    return first.as_strided((sum(t.numel() for t in tensors),), (1,))
