"""A fast path inside dist.all_reduce, whose checks and options take longer than a sum of 16 KiB in shared memory.

torch wraps that function to log exceptions. The fast path takes the wrapped function's place in the wrapper's closure,
so dist.all_reduce stays the object that programs have imported and that torch.compile knows.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from .._core import call_plain
from .dynamo import not_compiled
from .modes import may_be_observed

_SUM = c10d.ReduceOp.SUM


def add_fast_path(method: Callable[..., Any], operations: Mapping[Any, str]) -> None:
    """Blocking calls on plain tensors go straight to the communicator of a group whose allreduce is `method`.

    operations: the core's names of torch's reduce operations. Nothing happens where dist.all_reduce is not as expected.
    """
    cells: Any = getattr(c10d.all_reduce, "__closure__", None) or ()
    original: Any = cells[0].cell_contents if len(cells) == 1 else None
    if getattr(original, "__globals__", None) is not vars(c10d) or original.__defaults__ != (_SUM, None, False):
        return
    code = original.__code__
    if code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] != ("tensor", "op", "group", "async_op"):
        return
    names = {id(op): name for op, name in operations.items()}
    is_compiling, is_overridden = torch.compiler.is_dynamo_compiling, torch.overrides.has_torch_function_unary

    @not_compiled
    @functools.wraps(original)
    def all_reduce(tensor: Any, op: Any = _SUM, group: Any = None, async_op: bool = False) -> Any:
        if not (async_op or is_compiling()):
            world = c10d._world
            own = world.default_pg if group is None else group
            if (
                getattr(type(own), "allreduce", None) is method
                and "allreduce" not in own.__dict__
                and (name := names.get(id(op)))
                and not (is_overridden(tensor) or may_be_observed() or world.pg_coalesce_state)
                # torch sums a complex tensor as a real one, and ranks must agree whichever path they take.
                and type(tensor) is torch.Tensor
                and not tensor.is_complex()
                and call_plain(own._comm, "allreduce", tensor, tensor, name, 0, 0, True)
            ):
                return None
        return original(tensor, op, group, async_op)

    cells[0].cell_contents = all_reduce
