"""Keeps a group's operations on a tensor in order when some of them work on a staging copy of the tensor.

The C++ core orders only the memory that it is given, and does not know which tensor a copy stands for. As in the core,
a call waits for earlier collectives, but never for a send or receive.
"""

import weakref
from collections import defaultdict
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from ..comm import Communicator
from ..comm.earlier import await_users, span_of
from ..errors import Error
from ..runtime.torch_internals.modes import handles_operators

_MAX_OVERLAP_WORK = 10_000  # NumPy may try so many candidates for an element that two tensors share.


class CallOrder:
    """Delays the use of a tensor until the communicator's earlier collectives on it have finished.

    pending: the collectives whose results have yet to be copied back. If it is empty, tensors that are used in place
    need no wait.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.pending: dict[int, tuple[weakref.ref[Any], dict[int, list[torch.Tensor]]]] = {}

    def add(self, key: int, work: Any, targets: list[torch.Tensor]) -> None:
        """Records that `work` has pending copies that use `targets`, until discard(key) or until `work` is freed."""
        pending, by_storage = self.pending, defaultdict(list)
        for tensor in targets:
            by_storage[_storage_of(tensor)].append(tensor)
        pending[key] = weakref.ref(work, lambda _: pending.pop(key, None)), by_storage

    def discard(self, key: int) -> None:
        self.pending.pop(key, None)

    def before_use(self, tensor: torch.Tensor) -> None:
        """Waits for the pending collectives whose results have yet to be copied into this tensor.

        Their errors are not raised here, but by their own Works.
        """
        if not self.pending:
            return
        storage = _storage_of(tensor)
        for reference, targets in self.pending.copy().values():
            if (
                storage in targets
                and any(_have_common_element(tensor, x) for x in targets[storage])
                and (work := reference())
            ):
                with suppress(Error):
                    work._end()

    def before_copy(self, tensor: torch.Tensor, *, is_written: bool = False) -> None:
        """Waits for pending collectives that write this tensor in place, and with `is_written` also for readers."""
        if _has_address(tensor):
            await_users(self._comm, tensor, is_written=is_written)


def _storage_of(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if _has_address(tensor) else id(tensor)


def _has_address(tensor: torch.Tensor) -> bool:
    is_wrapper = type(tensor) is not torch.Tensor and handles_operators(tensor)
    return tensor.layout is torch.strided and (tensor.is_cpu or tensor.is_cuda) and not is_wrapper


def _have_common_element(x: torch.Tensor, y: torch.Tensor) -> bool:
    """Returns whether two tensors share an element. Two columns of a matrix do not, though their spans overlap."""
    if not (_has_address(x) and _has_address(y)):
        return x is y
    (x_begin, x_end), (y_begin, y_end) = span_of(x), span_of(y)
    if max(x_begin, y_begin) >= min(x_end, y_end):
        return False
    try:
        return bool(np.shares_memory(_addresses(x), _addresses(y), max_work=_MAX_OVERLAP_WORK))  # type: ignore[arg-type]
    except RuntimeError:  # NumPy's TooHardError
        return True


def _addresses(tensor: torch.Tensor) -> np.ndarray:
    """Returns a NumPy array with the tensor's address, shape and strides, only for overlap tests.

    Its elements must not be accessed, since the memory may be on a GPU.
    """
    size = tensor.element_size()
    interface = {
        "version": 3,
        "data": (tensor.data_ptr(), True),
        "typestr": f"|V{size}",
        "shape": tuple(tensor.shape),
        "strides": tuple(stride * size for stride in tensor.stride()),
    }
    return np.asarray(SimpleNamespace(__array_interface__=interface))
