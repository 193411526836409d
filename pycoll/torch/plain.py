"""The ordinary case of the collectives, without Staging: single tensors that the core uses in place.

Each makes the very call that `Collectives` would, since ranks may differ in which of the two they go through.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from .._core import is_plain
from ..errors import InvalidArgument
from .calls import Tensors
from .collectives import Collectives
from .profile import watched
from .reduce_op import name_of
from .staging import lies_ready
from .work import Done, InPlace, Work

_NO_TIMEOUT = c10d.AllreduceOptions().timeout
_SUM = c10d.ReduceOp.RedOpType.SUM
_OF_TORCH = vars(c10d)
#: For torch's own blocking functions. They only wait for it, and a new one costs as much as a short operation.
DROPPED = Done([])


def torch_caller(depth: int) -> str:
    """The function of torch.distributed that is so many frames above the caller; "" if that frame is another's."""
    try:
        frame = sys._getframe(depth + 1)
    except ValueError:  # A thread of C++ has called.
        return ""
    return frame.f_code.co_name if frame.f_globals is _OF_TORCH else ""


def _done(result: Tensors) -> Work:
    return DROPPED if torch_caller(2) else Done(result)


class PlainCollectives(Collectives):
    """Leaves to its base whatever is not ordinary, and so all that is wrong."""

    _ranks: int

    def _is_ordinary(self, opts: Any) -> bool:
        return opts is not None and opts.timeout == _NO_TIMEOUT and self._coalesced is None and not watched()

    def _start(self, operation: str, x: Any, out: Any, result: Tensors, **options: Any) -> Work:
        try:
            return InPlace(self._comm._call(operation, x, out, out, False, **options), result)
        except InvalidArgument as error:
            self._share(error)
            raise

    def allreduce(self, tensors: Tensors, opts: Any = None, *rest: Any, **named: Any) -> Any:
        if type(opts) is c10d.AllreduceOptions and type(tensors) is list and len(tensors) == 1:
            x = tensors[0]
            if (is_plain(x) or lies_ready(x)) and self._is_ordinary(opts):
                if opts.reduceOp == _SUM:  # The core's default, which it need not parse.
                    if opts.asyncOp:
                        return self._start("allreduce", x, x, tensors)
                    self._comm.allreduce(x)
                    return None  # as torch's backends do where asyncOp is false and all is done
                if op := name_of(opts.reduceOp):
                    if opts.asyncOp:
                        return self._start("allreduce", x, x, tensors, op=op)
                    self._comm.allreduce(x, op)
                    return _done(tensors)
        return super().allreduce(tensors, opts, *rest, **named)

    def reduce(self, tensors: Tensors, opts: Any = None) -> Work:
        if len(tensors) == 1 and is_plain(x := tensors[0]) and self._is_ordinary(opts):
            op, root = name_of(opts.reduceOp), opts.rootRank
            if op and opts.asyncOp:
                return self._start("reduce", x, x if self._comm.rank == root else None, tensors, op=op, root=root)
            if op:
                self._comm.reduce(x, op, root)
                return _done(tensors)
        return super().reduce(tensors, opts)

    def reduce_scatter_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> Work:
        if is_plain(output, input, self._ranks) and self._is_ordinary(opts) and (op := name_of(opts.reduceOp)):
            if opts.asyncOp:
                return self._start("reduce_scatter", input, output, [output], op=op)
            self._comm.reduce_scatter(input, output, op)
            return _done([output])
        return super().reduce_scatter_single(output, input, opts)

    def broadcast(self, tensors: Tensors, opts: Any = None, *rest: Any, **named: Any) -> Any:
        if type(opts) is c10d.BroadcastOptions and type(tensors) is list and len(tensors) == 1:
            x = tensors[0]
            if is_plain(x) and self._is_ordinary(opts):
                if opts.asyncOp:
                    return self._start("broadcast", x, x, tensors, root=opts.rootRank)
                self._comm.broadcast(x, opts.rootRank)
                return _done(tensors)
        return super().broadcast(tensors, opts, *rest, **named)

    def all_gather_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> Work:
        if is_plain(input, output, self._ranks) and self._is_ordinary(opts):
            if opts.asyncOp:
                return self._start("allgather", input, output, [output])
            self._comm.allgather(input, output)
            return _done([output])
        return super().all_gather_single(output, input, opts)

    def all_to_all_single(
        self,
        output: torch.Tensor,
        input: torch.Tensor,
        output_split_sizes: Sequence[int] = (),
        input_split_sizes: Sequence[int] = (),
        opts: Any = None,
    ) -> Work:
        ranks = self._ranks
        even = not output_split_sizes and not input_split_sizes and is_plain(input, output, 1) and input.numel() > 1
        if even and not (input.size(0) % ranks or output.size(0) % ranks) and self._is_ordinary(opts):
            counts = [input.numel() // ranks] * ranks  # Another rank may have spelled them out.
            if opts.asyncOp:
                return self._start("alltoall", input, output, [output], counts=counts, recv_counts=counts)
            self._comm.alltoall(input, output, send_counts=counts, recv_counts=counts)
            return _done([output])
        return super().all_to_all_single(output, input, output_split_sizes, input_split_sizes, opts)

    def barrier(self, opts: Any = None) -> Work:
        if not self._is_ordinary(opts):
            return super().barrier(opts)
        if opts.asyncOp:
            return self._start("barrier", None, None, [])
        self._comm.barrier()
        return _done([])

    _reduce_scatter_base = reduce_scatter_single
    _allgather_base = all_gather_single
    alltoall_base = all_to_all_single
