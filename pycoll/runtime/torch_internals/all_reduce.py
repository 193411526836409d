"""A fast path inside dist.all_reduce, whose own overhead exceeds the time to all-reduce 16 KiB in shared memory.

torch wraps that function to log exceptions. The fast path takes the wrapped function's place in the wrapper's closure,
so dist.all_reduce stays the object that programs have imported and that torch.compile knows.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from ..._core import allreduce_plain, call_plain
from . import warn_unsupported
from .dynamo import not_compiled
from .modes import OBSERVERS

_SUM = c10d.ReduceOp.SUM


def _is_real(tensor: Any) -> bool:
    """Whether this is a torch.Tensor, not a subclass, with a dtype that is not complex.

    torch all-reduces a complex tensor through a real view. A rank on the fast path must make the same call as a rank on
    torch's path.
    """
    return type(tensor) is torch.Tensor and not tensor.is_complex()


def _is_torch_all_reduce(function: Any) -> bool:
    """Whether this is torch's own all_reduce, with the signature that the fast path has."""
    if getattr(function, "__globals__", None) is not vars(c10d) or function.__defaults__ != (_SUM, None, False):
        return False
    code = function.__code__
    return code.co_varnames[: code.co_argcount] == ("tensor", "op", "group", "async_op")


def add_fast_path(kind: Any, method: Callable[..., Any], operations: Mapping[Any, str]) -> None:
    """Makes dist.all_reduce pass plain tensors straight to the communicator if the group's class is `kind`.

    method: the class's original allreduce. The fast path is skipped if a program has replaced it to observe the calls.
    operations: maps torch's reduce operations to their names in pycoll's C++ core.
    """
    cells: Any = getattr(c10d.all_reduce, "__closure__", None) or ()
    original: Any = cells[0].cell_contents if len(cells) == 1 else None
    world = c10d._world
    if not (_is_torch_all_reduce(original) and hasattr(world, "_default_pg") and hasattr(world, "pg_coalesce_state")):
        warn_unsupported("patch dist.all_reduce", "small all-reduces will be slower")
        return
    names, coalescing = {id(op): name for op, name in operations.items()}, world.pg_coalesce_state
    obstacles, is_compiling = (torch._C._is_torch_function_mode_enabled, *OBSERVERS), torch.compiler.is_dynamo_compiling

    @not_compiled
    @functools.wraps(original)
    def all_reduce(tensor: Any, op: Any = _SUM, group: Any = None, async_op: bool = False, **kwargs: Any) -> Any:
        if not (is_compiling() or coalescing or kwargs):
            process_group = world._default_pg if group is None else group
            if (
                type(process_group) is kind
                and kind.allreduce is method
                and "allreduce" not in process_group.__dict__
                and c10d._world is world
                and not process_group._order.pending
                and (name := "sum" if op is _SUM else names.get(id(op)))
            ):
                if not async_op:
                    if allreduce_plain(process_group._comm, tensor, name, obstacles):
                        if name == "avg":  # Gloo's division increments the version too.
                            process_group._increment_versions((tensor,))
                        return None
                elif _is_real(tensor) and (
                    work := call_plain(process_group._comm, "allreduce", tensor, tensor, name, 0, 0, False, obstacles)
                ):
                    if name == "avg":
                        process_group._increment_versions((tensor,))
                    return process_group._started(work, [tensor])
        return original(tensor, op, group, async_op, **kwargs)

    cells[0].cell_contents = all_reduce
