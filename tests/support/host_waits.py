"""Lists the points at which the host waits for a CUDA device."""

import threading

import cuda_stand_in
import torch
from cuda_stand_in import runtime
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

_BLOCKING_CALLS = {"cudaStreamSynchronize", "cudaEventSynchronize", "cudaDeviceSynchronize", "cudaMemcpy", "cudaFree"}


class HostWaits(TorchDispatchMode):
    """Lists torch's operations that wait for the device, and on the mock also the runtime's calls between them.

    The mock computes all operations on the host, so the calls inside an operation say nothing.
    """

    def __init__(self):
        super().__init__()
        self.found, self._threads = [], set()

    def __enter__(self):
        self._note_calls()
        return super().__enter__()

    def __exit__(self, *raised):
        self._note_calls()
        return super().__exit__(*raised)

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        self._note_calls()
        result = operation(*args, **(kwargs or {}))
        if _waits(operation, args, kwargs or {}, result):
            self.found.append(str(operation))
        _take_calls()
        return result

    def _note_calls(self):
        calls = _take_calls()
        if threading.get_ident() in self._threads:  # The first ones, also of autograd's thread, are from before.
            self.found += [name for name in calls if name in _BLOCKING_CALLS]
        self._threads.add(threading.get_ident())


def _take_calls():
    """Returns the calls that this thread has made since the last time."""
    return [] if cuda_stand_in.has_gpu() else runtime.library().stand_in_take_calls().decode().split()


def _waits(operation, args, kwargs, result):
    if operation is torch.ops.aten._to_copy.default and kwargs.get("non_blocking") and result.is_pinned():
        return False
    given = [x for x in tree_leaves((args, kwargs)) if torch.is_tensor(x) and (x.is_cuda or x.dim())]
    are_cuda = {getattr(x, "is_cuda", False) for x in (*given, *tree_leaves(result)) if x is not None}
    if operation is torch.ops.aten.index.Tensor:  # Only a mask leaves the result's size open.
        has_unknown_size = any(x.dtype == torch.bool for x in given[1:])
    else:
        has_unknown_size = torch.Tag.dynamic_output_shape in operation.tags
    return len(are_cuda) == 2 or (True in are_cuda and has_unknown_size)
