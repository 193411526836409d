"""Prepares tensors for the C++ core: in place if possible, otherwise as copies that are written back afterwards.

It also makes the argument checks that torch omits. A rank whose tensors are invalid raises InvalidArgument.
"""

import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any

import torch

from .._core import is_plain
from ..base.device_arrays import check_storage, has_kernels
from ..base.logger import log
from ..errors import DeviceError, InvalidArgument
from ..runtime.torch_internals.modes import copy_by_subclass, handles_operators, unobserved
from .order import CallOrder

#: Element types that the core knows. Others can be moved, as bytes, but not reduced.
KNOWN = {
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128, torch.bool),
    *(torch.int8, torch.int16, torch.int32, torch.int64, torch.uint8, torch.uint16, torch.uint32, torch.uint64),
}


@functools.cache
def _runs_kernels(device: int) -> bool:
    """Whether pycoll has kernels for the GPU with this number."""
    if not has_kernels():
        return False
    from .. import _cuda

    try:
        why = _cuda.why_no_kernels(device)
    except DeviceError as error:  # torch may run on a driver that is too old for pycoll's runtime, or on ROCm.
        why = f"cannot use GPU {device} ({error})"
    if why:
        log.warning("%s; its tensors go through host memory", why)
    return not why


def can_reach(tensor: torch.Tensor) -> bool:
    """Returns whether the core can access memory on the tensor's device. If not, the tensor is staged on the host."""
    return tensor.is_cpu or (tensor.is_cuda and _runs_kernels(tensor.get_device()))


def lies_ready(tensor: torch.Tensor) -> bool:
    """Returns whether the core can read and write the tensor in place."""
    return is_plain(tensor) or (
        can_reach(tensor)
        and tensor.layout is torch.strided
        and tensor.is_contiguous()
        and not tensor.requires_grad
        and tensor.dtype in KNOWN
        and not (tensor.is_conj() or tensor.is_neg())
    )


def width(tensor: torch.Tensor) -> int:
    """Returns how many elements the core sees per tensor element: 1, or the element size for a dtype sent as bytes."""
    return 1 if tensor.dtype in KNOWN else tensor.element_size()


def only(operation: str, items: Sequence[Any]) -> Any:
    """Returns the list's only item, or raises InvalidArgument.

    torch's API takes a list with one item per device, but a pycoll rank has only one device.
    """
    if len(items) != 1:
        raise InvalidArgument(f"{operation}: got {len(items)} tensors, wanted one: a rank has one device")
    return items[0]


def _overlap(x: torch.Tensor, y: torch.Tensor) -> bool:
    """Whether two contiguous tensors share memory."""
    distance = y.data_ptr() - x.data_ptr()
    return distance < x.nbytes if distance >= 0 else -distance < y.nbytes


def split(tensor: torch.Tensor, sizes: Sequence[int] | None, ranks: int) -> list[int] | None:
    """Returns the number of elements for each rank, or None if `sizes` does not match the tensor.

    sizes: each rank's number of rows; None or an empty sequence means equal parts.
    """
    shape = tensor.shape
    rows = shape[0] if shape else 1
    if sizes is None or not len(sizes):
        return None if rows % ranks else [tensor.numel() // ranks] * ranks
    sizes = list(map(operator.index, sizes))
    if len(sizes) != ranks or sum(sizes) != rows or min(sizes) < 0:
        return None
    row = tensor.numel() // rows if rows else 0
    return [size * row for size in sizes]


class Staging:
    """Prepares one operation's tensors for the C++ core. Any that it cannot use in place are staged as copies.

    The core cannot order operations on a tensor when it sees only copies. So before a tensor is used, this class waits
    for the earlier collectives on it where necessary.
    """

    __slots__ = ("_copies", "_order", "_targets", "_wrapped", "inputs", "operation")

    def __init__(self, operation: str, order: CallOrder) -> None:
        self.operation, self._order = operation, order
        self._targets: list[torch.Tensor] = []  # The caller's tensors that copy_back() uses.
        self._copies: list[tuple[torch.Tensor, Any]] = []
        self._wrapped: list[tuple[torch.Tensor, torch.Tensor]] = []
        self.inputs: list[torch.Tensor] = []  # The tensors that the operation reads.

    def read(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the tensor, or a copy that the core can use, for an operation that reads it."""
        self.inputs.append(tensor)
        if lies_ready(tensor):
            self._order.before_use(tensor)
            return tensor  # The core checks the storage of what it is given.
        self._require_storage(tensor)
        if _is_viewable(tensor):
            self._order.before_use(tensor)
        else:
            self.await_values(tensor)
        return _readable_by_core(tensor)

    def await_values(self, tensor: torch.Tensor, *, is_written: bool = False) -> None:
        """Waits for earlier collectives on a tensor, so that Python code can read it before this operation starts.

        is_written: the operation also writes the tensor, so collectives that only read it are waited for too.
        """
        self._order.before_use(tensor)
        self._order.before_copy(tensor, is_written=is_written)

    def write(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the tensor, or new uninitialized memory, for an operation that overwrites it."""
        if lies_ready(tensor):
            self._order.before_use(tensor)
            return tensor
        self._require_storage(tensor)
        self._order.before_use(tensor)
        if _is_viewable(tensor):
            return _as_core_dtype(tensor.detach())
        copy = torch.empty(tensor.shape, dtype=tensor.dtype, device=_staging_device(tensor))
        self._copies.append((tensor, copy))
        self._targets.append(tensor)
        return _as_core_dtype(copy)

    def update(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the tensor, or a copy that is written back, for an operation that both reads and writes it."""
        self.inputs.append(tensor)
        place = self.write(tensor)
        if self._copies and self._copies[-1][0] is tensor:
            self._order.before_copy(tensor, is_written=True)
            self._copies[-1][1].copy_(tensor.detach())
        return place

    def apart(self, x: torch.Tensor, out: torch.Tensor | None, in_place: int | None = None) -> tuple[torch.Tensor, Any]:
        """Returns (x, out), with the input `x` cloned if it overlaps the output.

        in_place: the offset of `out` from `x`, in elements, at which the collective can work in place and needs no
            clone.
        """
        if out is None or not _overlap(x, out):
            return x, out
        if in_place is not None and out.data_ptr() - x.data_ptr() == in_place * x.element_size():
            return x, out
        self._order.before_copy(x)
        return x.clone(), out

    def unwrap(self, tensors: list[torch.Tensor], *, written: bool) -> list[torch.Tensor]:
        """Returns `tensors` with each wrapper subclass (one with __torch_dispatch__) replaced by a plain tensor.

        torch's dispatcher overlooks such subclasses in lists of lists.

        written: the tensors are outputs, which copy_back() fills. Otherwise they are inputs, and are copied now.
        """
        plain = list(tensors)
        for index, tensor in enumerate(tensors):
            if type(tensor) is not torch.Tensor and handles_operators(tensor):
                self._order.before_use(tensor)
                plain[index] = torch.empty(tensor.shape, dtype=tensor.dtype, device=tensor.device)
                if written:
                    self._wrapped.append((tensor, plain[index]))
                    self._targets.append(tensor)
                else:
                    copy_by_subclass(plain[index], tensor)
        return plain

    def read_all(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        """Returns the elements of all tensors as one flat tensor."""
        self._require_one_type(tensors)
        self.inputs += tensors
        joined = _as_one_view(tensors)
        if joined is not None:
            self._order.before_use(joined)
            return joined
        for tensor in tensors:
            self.await_values(tensor)
        return torch.cat([_readable_by_core(t).flatten() for t in tensors])

    def write_all(self, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
        """Returns one flat output tensor that stands for all `tensors`.

        It is a view if they are adjacent and usable in place, and otherwise new memory that copy_back() distributes.
        """
        self._require_one_type(tensors)
        for tensor in tensors:
            self._order.before_use(tensor)
        joined = _as_one_view(tensors)
        if joined is not None:
            return joined
        self._targets += tensors
        counts = [t.numel() for t in tensors]
        whole = torch.empty(sum(counts), dtype=tensors[0].dtype, device=_staging_device(tensors[0]))
        for tensor, part in zip(tensors, whole.split_with_sizes(counts), strict=True):
            self._copies.append((tensor, part if tensor.dim() == 1 else part.view_as(tensor)))
        return _as_core_dtype(whole)

    def copy_later(self, tensor: torch.Tensor, source: torch.Tensor | Callable[[], torch.Tensor]) -> None:
        """Makes copy_back() also fill this tensor from `source`, after the earlier copies."""
        self._order.before_use(tensor)
        self._copies.append((tensor, source))
        self._targets += [tensor] if callable(source) else [tensor, source]

    @property
    def is_on_host(self) -> bool:
        """Whether copy_back() writes only CPU tensors, and so needs no CUDA stream and can run on any thread."""
        return all(tensor.is_cpu for tensor, _ in self._copies + self._wrapped)

    @property
    def has_copies(self) -> bool:
        """Whether copy_back() has something to do."""
        return bool(self._copies or self._wrapped)

    def precede_later_calls(self, work: Any) -> None:
        """Makes later calls on the staged tensors wait for this Work, until copy_back()."""
        if self.has_copies:
            self._order.add(id(self), work, self._targets)
            if not self.has_copies:  # Another thread has copied them meanwhile.
                self._order.discard(id(self))

    def copy_back(self) -> None:
        """Copies the results from the staging copies into the caller's tensors."""
        if self.has_copies:
            unobserved(self._copy)  # The thread that gets here may be in any mode, and is not always the caller.
            self._order.discard(id(self))

    def _copy(self) -> None:
        for tensor, source in self._copies:
            copy = source() if callable(source) else source
            tensor.copy_(copy)
            if copy.is_cuda and not copy.is_sparse:  # It was made on the call's stream, and is freed now.
                copy.record_stream(torch.cuda.current_stream(copy.device))
        for tensor, copy in self._wrapped:
            copy_by_subclass(tensor, copy)
        self._copies, self._wrapped = [], []

    # ---- Checks

    def want(self, tensor: torch.Tensor, dtype: torch.dtype, count: int) -> None:
        if tensor.dtype != dtype or tensor.numel() != count:
            got = f"{tensor.dtype}[{tensor.numel()}]"
            raise InvalidArgument(f"{self.operation}: got {got}, wanted {dtype}[{count}]")

    def one_of(self, tensors: Sequence[torch.Tensor], index: int) -> torch.Tensor:
        """Returns tensors[index], after checking that all tensors have the same dtype, shape and device."""
        if not 0 <= index < len(tensors):
            raise InvalidArgument(f"{self.operation}: got {len(tensors)} tensors, wanted at least {abs(index) + 1}")
        if len(tensors) > 1 and len(kinds := {f"{t.dtype}{list(t.shape)} on {t.device}" for t in tensors}) > 1:
            raise InvalidArgument(f"{self.operation}: got {' and '.join(sorted(kinds))}, wanted tensors of one kind")
        return tensors[index]

    def one_each(self, tensors: list[Any], ranks: int) -> list[Any]:
        if len(tensors) != ranks:
            raise InvalidArgument(f"{self.operation}: got {len(tensors)} tensors, wanted one for each of {ranks} ranks")
        return tensors

    def split(self, tensor: torch.Tensor, sizes: Sequence[int], which: str, ranks: int) -> list[int]:
        """Returns each rank's element count for an all-to-all, in bytes for a dtype that the core sends as bytes.

        sizes: each rank's length along the first dimension; empty means equal parts.
        which: "input" or "output", for the InvalidArgument that is raised if the sizes do not fit the tensor.
        """
        if counts := split(tensor, sizes, ranks):
            return [count * width(tensor) for count in counts]
        rows = tensor.size(0) if tensor.dim() else 1
        if not len(sizes):
            raise InvalidArgument(f"{self.operation}: {rows} rows of {which} do not divide by {ranks} ranks")
        raise InvalidArgument(f"{self.operation}: {which}_split_sizes {list(map(int, sizes))} do not split {rows} rows")

    def _require_storage(self, tensor: torch.Tensor) -> None:
        # The full check takes longer than a short operation.
        end = is_plain(tensor) and tensor.storage_offset() * tensor.itemsize + tensor.nbytes
        if not end or tensor.untyped_storage().nbytes() < end:
            check_storage(self.operation, tensor)

    def _require_one_type(self, tensors: Sequence[torch.Tensor]) -> None:
        dtype, device = tensors[0].dtype, tensors[0].device
        for tensor in tensors:
            self._require_storage(tensor)
        for tensor in tensors[1:]:
            if tensor.dtype != dtype:
                types = ", ".join(str(t.dtype) for t in tensors)
                raise InvalidArgument(f"{self.operation}: got tensors of {types}, wanted one element type")
            if tensor.device != device:
                places = ", ".join(str(t.device) for t in tensors)
                raise InvalidArgument(f"{self.operation}: got tensors on {places}, wanted one device")


def _staging_device(tensor: torch.Tensor) -> torch.device:
    """Returns the device for a copy of the tensor that the core can use."""
    return tensor.device if can_reach(tensor) else torch.device("cpu")


def _is_viewable(tensor: torch.Tensor) -> bool:
    """Whether the core can use a view of the tensor."""
    is_dense = tensor.layout is torch.strided and tensor.is_contiguous()
    return can_reach(tensor) and is_dense and not (tensor.is_conj() or tensor.is_neg())


def _readable_by_core(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if lies_ready(tensor) else _as_core_dtype(_contiguous_values(tensor))


def _contiguous_values(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to(_staging_device(tensor)).resolve_conj().resolve_neg().contiguous()


def _as_core_dtype(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if tensor.dtype in KNOWN else tensor.reshape(-1).view(torch.uint8)


def _as_one_view(tensors: Sequence[torch.Tensor]) -> torch.Tensor | None:
    """Returns one view of all tensors if they are adjacent in memory, and None otherwise."""
    first = tensors[0]
    if len(tensors) > 1 and tensors[1].data_ptr() != first.data_ptr() + first.nbytes:
        return None
    end, storage = first.data_ptr(), first.untyped_storage()._cdata
    for tensor in tensors:
        if not lies_ready(tensor) or tensor.data_ptr() != end:
            return None
        if tensor.untyped_storage()._cdata != storage:
            return None
        end += tensor.numel() * tensor.element_size()
    return first.as_strided((sum(t.numel() for t in tensors),), (1,))
