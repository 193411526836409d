"""The ordinary case of the collectives, without Staging: single tensors that the core uses in place.

Each makes the very call that `Collectives` would, since ranks may differ in which of the two they go through.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from .._core import call_plain, is_plain
from ..comm.internal import call
from ..errors import InvalidArgument
from .calls import Tensors
from .collectives import Collectives
from .profile import watched
from .reduce_op import name_of
from .staging import lies_ready
from .work import Done, InPlace, Work

_NO_TIMEOUT = c10d.AllreduceOptions().timeout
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


class PlainCollectives(Collectives):
    """Leaves to its base whatever is not ordinary, and so all that is wrong."""

    _ranks: int

    def _is_ordinary(self, opts: Any) -> bool:
        return opts is not None and opts.timeout == _NO_TIMEOUT and self._coalesced is None and not watched()

    def _plain(
        self, operation: str, opts: Any, x: Any, out: Any, result: Tensors, op: str | None = None, root: int = 0
    ) -> Work | None:
        """None if the call is not ordinary, and nothing has happened."""
        if not self._is_ordinary(opts):
            return None
        begun = call_plain(self._comm, operation, x, out, op, root, 0, not opts.asyncOp)
        if begun is True:
            return DROPPED if torch_caller(2) else Done(result)
        return InPlace(begun, result) if begun else None

    def _general(self, operation: str, opts: Any, x: Any, out: Any, **options: Any) -> Work:
        """For what lies ready, but needs more of the core than call_plain() passes on."""
        try:
            begun = call(self._comm, operation, x, out, None, not opts.asyncOp, **options)
        except InvalidArgument as error:
            self._share(error)
            raise
        return InPlace(begun, [out]) if begun else DROPPED if torch_caller(2) else Done([out])

    def allreduce(self, tensors: Tensors, opts: Any = None, *rest: Any, **named: Any) -> Any:
        single = type(opts) is c10d.AllreduceOptions and type(tensors) is list and len(tensors) == 1
        if single and self._is_ordinary(opts) and (op := name_of(opts.reduceOp)):
            x = tensors[0]
            begun = call_plain(self._comm, "allreduce", x, x, op, 0, 0, not opts.asyncOp)
            if begun is True:
                # torch's own backends return None where asyncOp is false and all is done.
                return None if op == "sum" else DROPPED if torch_caller(1) else Done(tensors)
            if begun:
                return InPlace(begun, tensors)
            if lies_ready(x):
                return self._general("allreduce", opts, x, x, op=op)
        return super().allreduce(tensors, opts, *rest, **named)

    def reduce(self, tensors: Tensors, opts: Any = None) -> Work:
        if len(tensors) == 1 and opts is not None and (op := name_of(opts.reduceOp)):
            x, root = tensors[0], opts.rootRank
            if work := self._plain("reduce", opts, x, x if self._comm.rank == root else None, tensors, op, root):
                return work
        return super().reduce(tensors, opts)

    def reduce_scatter_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> Work:
        op = None if opts is None else name_of(opts.reduceOp)
        work = self._plain("reduce_scatter", opts, input, output, [output], op) if op else None
        return work or super().reduce_scatter_single(output, input, opts)

    def broadcast(self, tensors: Tensors, opts: Any = None, *rest: Any, **named: Any) -> Any:
        single = type(opts) is c10d.BroadcastOptions and type(tensors) is list and len(tensors) == 1
        work = self._plain("broadcast", opts, tensors[0], tensors[0], tensors, root=opts.rootRank) if single else None
        return work or super().broadcast(tensors, opts, *rest, **named)

    def all_gather_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> Work:
        return self._plain("allgather", opts, input, output, [output]) or super().all_gather_single(output, input, opts)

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
            return self._general("alltoall", opts, input, output, counts=counts, recv_counts=counts)
        return super().all_to_all_single(output, input, output_split_sizes, input_split_sizes, opts)

    def barrier(self, opts: Any = None) -> Work:
        return self._plain("barrier", opts, None, None, []) or super().barrier(opts)

    _reduce_scatter_base = reduce_scatter_single
    _allgather_base = all_gather_single
    alltoall_base = all_to_all_single
