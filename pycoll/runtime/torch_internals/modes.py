"""Support for torch's dispatch modes and tensor subclasses.

It detects the calls that must go through torch's dispatcher, and hides the backend's own tensor operations from modes.
"""

import functools
import operator
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.utils import _python_dispatch

_C = torch._C
_dispatch_mode_count, _is_tracing = _C._len_torch_dispatch_stack, _C._is_tracing
_any_thread_has_mode = functools.partial(getattr, _python_dispatch, "_is_in_torch_dispatch_mode")
#: All of these return false if no mode, tracer or profiler observes this thread. None is written in Python, since every
#: short call checks them.
OBSERVERS = _dispatch_mode_count, _any_thread_has_mode, _is_tracing, torch.autograd._profiler_enabled
_DEFAULT_TORCH_DISPATCH = torch.Tensor.__torch_dispatch__
_KEY_NAMES_ABOVE_KERNELS = (
    *("Python", "PythonTLSSnapshot", "PreDispatch", "PythonDispatcher", "Tracer", "Functionalize", "AutocastCPU"),
    *("AutocastCUDA", "AutogradFunctionality", "AutogradOther", "AutogradNestedTensor", "ADInplaceOrView"),
    *("FuncTorchDynamicLayerFrontMode", "FuncTorchDynamicLayerBackMode"),
)
_KEYS_ABOVE_KERNELS = [
    getattr(_C.DispatchKey, name, None) or _C._parse_dispatch_key(name) for name in _KEY_NAMES_ABOVE_KERNELS
]
_EXCLUDED_KEYS = functools.reduce(
    operator.or_, [_C.DispatchKeySet(key) for key in _KEYS_ABOVE_KERNELS if key is not None]
)

#: True where a compiled graph may wait for the tensors of an asynchronous call that was made outside it.
graphs_await_tensors: Callable[[], bool] = _C._distributed_c10d._allow_inflight_collective_as_graph_input
#: register_work(tensor, work) has torch's wait_tensor(tensor) wait for the work.
register_work = _C._distributed_c10d._register_work
#: increment_versions(tensors) tells autograd that they were written. It skips inference tensors.
increment_versions = _C._increment_version


def counts_writes() -> bool:
    """Whether an in-place operation on this thread would now increment a tensor's version counter.

    It would not inside the __torch_dispatch__ of a mode or a tensor subclass.
    """
    return not _C._dispatch_tls_is_dispatch_key_excluded(_C.DispatchKey.ADInplaceOrView)


def has_mode() -> bool:
    """Whether a dispatch mode, a tracer or a torch.func transform is active on this thread."""
    if _dispatch_mode_count() or _is_tracing() or _C._are_functorch_transforms_active():
        return True
    return _any_thread_has_mode() and _C._dispatch_tls_is_dispatch_key_included(_C.DispatchKey.PreDispatch)


def handles_operators(tensor: torch.Tensor) -> bool:
    """Whether the tensor is a meta tensor, or belongs to a subclass that defines __torch_dispatch__."""
    return type(tensor).__torch_dispatch__ is not _DEFAULT_TORCH_DISPATCH or tensor.is_meta


def awaited(argument: Any) -> Any:
    """Returns `argument`, which may be nested lists, with each AsyncCollectiveTensor waited for and unwrapped."""
    if isinstance(argument, (list, tuple)):
        return [awaited(each) for each in argument]
    return argument.trigger_wait() if type(argument).__name__ == "AsyncCollectiveTensor" else argument


def unobserved(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls `function` as if it were a C++ kernel, hidden from torch's modes, tensor subclasses and autograd.

    It may also write to inference tensors.
    """
    with _C.DisableTorchFunction(), _C._ExcludeDispatchKeyGuard(_EXCLUDED_KEYS):
        return function(*arguments)


def copy_by_subclass(to: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
    """Runs to.copy_(source) with __torch_dispatch__ enabled again, and returns `to`.

    It is for use inside unobserved(), when one of the two tensors is a subclass that implements its own operators.
    """
    keys = _C.DispatchKey
    with (
        _python_dispatch._disable_current_modes(),
        _C._SetExcludeDispatchKeyGuard(keys.Python, False),
        _C._SetExcludeDispatchKeyGuard(keys.PythonTLSSnapshot, False),
    ):
        to.copy_(source)
    return to


def is_ordinary(tensors: Sequence[Any]) -> bool:
    """Whether operators on these tensors run directly, without a torch mode, tracer, tensor subclass or autocast."""
    if has_mode() or _C._has_torch_function(tensors) or _C._is_any_autocast_enabled():
        return False
    return not any(map(handles_operators, tensors))
