"""Registers torch.ops.c10d kernels that call Python process groups, so dispatch modes and subclasses see collectives.

torch's own kernels require a C++ backend. pycoll's kernels run just before torch's, and redispatch the calls of groups
that are not pycoll's. That costs those groups a Python call, so the kernels are registered only when a pycoll group
first uses the dispatcher.
"""

import functools
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ...errors import Error
from .dynamo import not_compiled
from .modes import unobserved

_Key = torch._C.DispatchKey
_KEYS_AFTER_BACKEND_SELECT = torch._C._dispatch_keyset_full_after(_Key.BackendSelect)
_MILLISECOND = timedelta(milliseconds=1)
#: The fields of a call's options, by their names as arguments of an operator.
_OPTION_FIELDS = {
    "root_rank": "rootRank",
    "root_tensor": "rootTensor",
    "async_op": "asyncOp",
    "device_ids": "device_ids",
}

_lock = threading.RLock()  # A signal handler may interrupt its holder.
_libraries: list[torch.library.Library] = []  # The kernels last as long as their library.
_boxed_ops: dict[tuple[int, float], Any] = {}
_unboxed_ops: dict[int, dist.ReduceOp] = {}  # by the hash of the boxed one
#: Each factor of PREMUL_SUM is an op of its own. The cache keeps this many, besides those that traced graphs hold.
MAX_BOXED_OPS = 256
_evictable_op_keys: dict[tuple[int, float], None] = {}  # The least recently used comes first.


class _CallerState(threading.local):
    # A boxed Work does not keep its Python object alive, so whoever will unbox it holds that here.
    works: list[dist.Work] | None = None


_caller_state = _CallerState()


class Dispatchable:
    """A mixin for process groups whose torch.ops.c10d calls are handled by pycoll's kernels."""

    def _run_operator(self, operator: str, arguments: list[Any], options: dict[str, Any]) -> Any:
        """Runs the collective of a torch.ops.c10d operator, and returns its Work.

        operator: the operator's name, such as "allreduce_".
        arguments: the arguments for the group's corresponding method, without its options object.
        options: the fields of that options object, by name.
        """
        raise NotImplementedError


def register_kernels(operators: Sequence[str]) -> None:
    """Registers pycoll's kernels for these operators of torch.ops.c10d. Idempotent."""
    with _lock:
        if _libraries:
            return
        _libraries.append(library := torch.library.Library("c10d", "IMPL"))
        for name in operators:
            library.impl(name, functools.partial(_kernel, name), "BackendSelect", with_keyset=True)


def dispatch(group: Any, name: str, arguments: Sequence[Any], options: Any) -> dist.Work:
    """Calls the operator torch.ops.c10d.`name` on the group, as a C++ process group's method would.

    arguments: the arguments of that method, without its options.
    """
    operator, parameters = _operator(name)
    outer, _caller_state.works = _caller_state.works, []
    try:
        with torch._C.DisableTorchFunction():
            remaining = iter([torch.empty(1, dtype=torch.uint8, device="cpu")] if name == "barrier" else arguments)
            result = operator(*(_argument(parameter, group, options, remaining) for parameter in parameters))
        return dist.Work.unbox(result[1] if isinstance(result, (tuple, list)) else result)
    finally:
        _caller_state.works = outer


@functools.cache
def _operator(name: str) -> tuple[Any, list[str]]:
    operator = getattr(torch.ops.c10d, name).default
    return operator, [argument.name for argument in operator._schema.arguments]


def _argument(parameter: str, group: Any, options: Any, remaining: Any) -> Any:
    if parameter == "process_group":
        return group.boxed()
    if parameter == "reduce_op":
        return _box(options.reduceOp)
    if parameter == "timeout":
        return options.timeout // _MILLISECOND
    if parameter.endswith("split_sizes"):
        return [int(size) for size in next(remaining)]
    return getattr(options, _OPTION_FIELDS[parameter]) if parameter in _OPTION_FIELDS else next(remaining, None)


@not_compiled
def _kernel(name: str, keys: Any, *given: Any) -> Any:
    operator, parameters = _operator(name)
    values = dict(zip(parameters, given, strict=False))  # Trailing defaults are left out.
    group = dist.ProcessGroup.unbox(values.pop("process_group"))
    if isinstance(group, _Boxer):
        raise _Boxed(values["reduce_op"])
    if not isinstance(group, Dispatchable) or keys.has(_Key.Meta):
        return operator.redispatch(keys & _KEYS_AFTER_BACKEND_SELECT, *given)
    options = {field: values.pop(parameter) for parameter, field in _OPTION_FIELDS.items() if parameter in values}
    if "timeout" in values:
        options["timeout"] = values.pop("timeout") * _MILLISECOND
    if "reduce_op" in values:
        options["reduceOp"] = _unbox(values.pop("reduce_op"))
    values.pop("sparse_indices", None)
    values.pop("config", None)
    work = group._run_operator(name, [] if name == "barrier" else list(values.values()), options)
    if _caller_state.works is None:
        work = owned_by_cpp(work)
    else:
        _caller_state.works.append(work)
    boxed = dist.Work.boxed(work)
    return (given[0], boxed) if len(operator._schema.returns) == 2 else boxed


def owned_by_cpp(work: dist.Work) -> dist.Work:
    """Returns a C++ Work that keeps the Python one alive, and forwards wait() and get_future() to it."""
    return dist.ProcessGroup.barrier(_WorkHolder(work), c10d.BarrierOptions())


class _WorkHolder(dist.ProcessGroup):
    def __init__(self, work: dist.Work) -> None:
        super().__init__(0, 1)
        self._work = work

    def barrier(self, options: Any) -> dist.Work:
        return self._work


class _Boxer(dist.ProcessGroup):
    """A dummy process group, used to convert a ReduceOp to its boxed (TorchScript) form, which only C++ can do.

    torch boxes the op for an allreduce on this group, and the kernel then raises _Boxed with the result.
    """


class _Boxed(Exception):
    pass


def _box(op: dist.ReduceOp) -> Any:
    key = op.op.value, float(op.__getstate__()[1] or 0)  # PREMUL_SUM has a factor.
    with _lock:
        if key not in _boxed_ops:
            options = dist.AllreduceOptions()
            options.reduceOp = op
            try:
                unobserved(lambda: _Boxer(0, 1).allreduce([torch.empty(0)], options))
            except _Boxed as boxed:
                _boxed_ops[key], _evictable_op_keys[key] = boxed.args[0], None
                _unboxed_ops[hash(boxed.args[0])] = options.reduceOp
        if key in _evictable_op_keys:
            del _evictable_op_keys[key]
            if not _is_recording_graph():
                _evictable_op_keys[key] = None
        if len(_evictable_op_keys) > MAX_BOXED_OPS:
            oldest = next(iter(_evictable_op_keys))
            del _evictable_op_keys[oldest], _unboxed_ops[hash(_boxed_ops[oldest])], _boxed_ops[oldest]
        return _boxed_ops[key]


def _is_recording_graph() -> bool:
    fx = sys.modules.get("torch.fx.experimental.proxy_tensor")
    return torch._C._is_tracing() or (fx is not None and fx.get_proxy_mode() is not None)


def _unbox(boxed: Any) -> dist.ReduceOp:
    with suppress(KeyError):
        return _unboxed_ops[hash(boxed)]
    kind = dist.ReduceOp.RedOpType(boxed.op()) if hasattr(boxed, "op") else None  # Older releases do not tell.
    if kind is None or kind == dist.ReduceOp.PREMUL_SUM:
        what = "the operator or factor of this ReduceOp" if kind is None else "the factor of this PREMUL_SUM"
        raise Error(f"torch.ops.c10d: {what} is unknown; call torch.distributed's function")
    return dist.ReduceOp(kind)
