"""The process group's fast path, for single tensors that the C++ core can use in place.

It bypasses Staging and torch's dispatcher. Each method makes the same call of the core as the base class's method
would, since one rank may take the fast path while another does not. Arguments are optional because torch may pass them
under other keywords, which the base class handles.
"""

from typing import Any

import torch
from torch.distributed import distributed_c10d as c10d

from .._core import call_plain, is_plain
from ..comm.internal import call
from ..comm.point_to_point import ANY_SOURCE
from ..errors import InvalidArgument
from ..runtime.torch_internals.dynamo import not_traced, on_methods
from ..runtime.torch_internals.frames import torch_caller
from ..runtime.torch_internals.modes import OBSERVERS, graphs_await_tensors, has_mode
from .calls import Tensors
from .dispatch import Dispatching
from .profile import watched
from .reduce_op import name_of
from .staging import lies_ready, split
from .work import Done, InPlace, InPlaceMessage, Work

_allocate_work, _init_base_work = InPlace.__new__, c10d.Work.__init__
_NO_TIMEOUT = c10d.AllreduceOptions().timeout
#: The Work for torch's blocking functions. They only wait for it, and a new one costs as much as a short operation.
DROPPED = Done([])


@on_methods(not_traced)
class PlainCalls(Dispatching):
    """A mixin with the collectives' fast path. It leaves unusual and invalid calls to its base class."""

    _ranks: int

    def _try_fast_collective(
        self, operation: str, opts: Any, x: Any, out: Any, result: Tensors, op: str | None = None, root: int = 0
    ) -> Work | None:
        """Runs a collective on the fast path. Returns None, having done nothing, if the call does not qualify."""
        if opts.timeout != _NO_TIMEOUT or self._order.pending:
            return None
        if opts.asyncOp:
            started = call_plain(self._comm, operation, x, out, op, root, 0, False, OBSERVERS)
            return started and self._started(started, result)
        if call_plain(self._comm, operation, x, out, op, root, 0, True, OBSERVERS):
            return DROPPED if torch_caller(2) else Done(result)
        return None

    def _run_with_options(self, operation: str, opts: Any, x: Any, out: Any, **options: Any) -> Work | None:
        """Runs a collective on tensors that are usable in place, with options that call_plain() does not pass on.

        Returns None if the call does not qualify.
        """
        if opts.timeout != _NO_TIMEOUT or has_mode() or watched() or self._order.pending:
            return None
        try:
            started = call(self._comm, operation, x, out, None, not opts.asyncOp, **options)
        except InvalidArgument as error:
            self._share(error)
            raise
        return self._started(started, [out]) if started else DROPPED if torch_caller(2) else Done([out])

    def _try_fast_send_or_recv(self, operation: str, x: Any, out: Any, peer: int, tag: int) -> Work | None:
        """Starts a send or receive on the fast path and returns its Work, or None if the call does not qualify.

        If the caller is dist.send or dist.recv, it blocks, since these call isend or irecv and then wait at once.
        """
        if self._order.pending:
            return None
        blocking = self._coalesced is None and torch_caller(3) == operation
        started = call_plain(self._comm, operation, x, out, None, peer, tag, blocking, OBSERVERS)
        if started is None:
            return None
        if not blocking:
            work = _allocate_work(InPlaceMessage)
            _init_base_work(work)
            work._part, work._tensor, work._comm = started, x if out is None else out, self._comm
            return self._track(work)
        if started is not True:
            started.wait()
        return DROPPED

    def _started(self, started: Any, result: Tensors) -> Work:
        work = _allocate_work(InPlace)  # To call the class would take a tenth of a short operation.
        _init_base_work(work)
        work._parts, work._result, work._comm = (started,), result, self._comm
        return self._track(work)

    def _track(self, work: Work) -> Work:
        if self._coalesced is not None:
            self._coalesced.append(work)
        if graphs_await_tensors():
            work._register()
        return work

    def allreduce(self, tensors: Any = None, opts: Any = None, *rest: Any, **named: Any) -> Work:
        single = type(opts) is c10d.AllreduceOptions and type(tensors) is list and len(tensors) == 1
        if single and (op := name_of(opts.reduceOp)):
            x = tensors[0]
            work = self._try_fast_collective("allreduce", opts, x, x, tensors, op)
            if work or (_is_ready_in_place(x) and (work := self._run_with_options("allreduce", opts, x, x, op=op))):
                if op == "avg" and x.is_cpu:
                    self._increment_versions(tensors)
                return work
        return super().allreduce(tensors, opts, *rest, **named)

    def reduce(self, tensors: Any = None, opts: Any = None, *rest: Any, **named: Any) -> Work:
        single = type(opts) is c10d.ReduceOptions and type(tensors) is list and len(tensors) == 1
        if single and (op := name_of(opts.reduceOp)):
            x, root = tensors[0], opts.rootRank
            if work := self._try_fast_collective(
                "reduce", opts, x, x if self._comm.rank == root else None, tensors, op, root
            ):
                if op == "avg":
                    self._increment_versions(tensors)
                return work
        return super().reduce(tensors, opts, *rest, **named)

    def reduce_scatter_single(self, output: Any = None, input: Any = None, opts: Any = None, **named: Any) -> Work:
        op = name_of(opts.reduceOp) if type(opts) is c10d.ReduceScatterOptions and not named else None
        work = self._try_fast_collective("reduce_scatter", opts, input, output, [output], op) if op else None
        if not work:
            return super().reduce_scatter_single(output, input, opts, **named)
        self._increment_versions((output,))
        return work

    def broadcast(self, tensors: Any = None, opts: Any = None, *rest: Any, **named: Any) -> Work:
        single = type(opts) is c10d.BroadcastOptions and type(tensors) is list and len(tensors) == 1
        work = (
            self._try_fast_collective("broadcast", opts, tensors[0], tensors[0], tensors, None, opts.rootRank)
            if single
            else None
        )
        return work or super().broadcast(tensors, opts, *rest, **named)

    def all_gather_single(self, output: Any = None, input: Any = None, opts: Any = None, **named: Any) -> Work:
        known = type(opts) is c10d.AllgatherOptions and not named
        work = self._try_fast_collective("allgather", opts, input, output, [output]) if known else None
        if not work:
            return super().all_gather_single(output, input, opts, **named)
        self._increment_versions((output,))
        if self.replaces == "gloo" and work is not DROPPED:
            work._result = self._gathered(output)
        return work

    # Functional collectives, and so DTensor, call these two with one tensor.

    def reduce_scatter_single_coalesced(self, outputs: Any = None, inputs: Any = None, opts: Any = None) -> Work:
        op = (
            name_of(opts.reduceOp) if type(opts) is c10d.ReduceScatterOptions and _are_single(outputs, inputs) else None
        )
        work = self._try_fast_collective("reduce_scatter", opts, inputs[0], outputs[0], outputs, op) if op else None
        if not work:
            return super().reduce_scatter_single_coalesced(outputs, inputs, opts)
        self._increment_versions(outputs)
        return work

    def all_gather_single_coalesced(self, outputs: Any = None, inputs: Any = None, opts: Any = None) -> Work:
        single = type(opts) is c10d.AllgatherOptions and _are_single(outputs, inputs)
        work = self._try_fast_collective("allgather", opts, inputs[0], outputs[0], outputs) if single else None
        if not work:
            return super().all_gather_single_coalesced(outputs, inputs, opts)
        self._increment_versions(outputs)
        return work

    def all_to_all_single(
        self,
        output: Any = None,
        input: Any = None,
        output_split_sizes: Any = (),
        input_split_sizes: Any = (),
        opts: Any = None,
        **named: Any,
    ) -> Work:
        if type(opts) is c10d.AllToAllOptions and is_plain(input, output):
            sent, taken = split(input, input_split_sizes, self._ranks), split(output, output_split_sizes, self._ranks)
            if (
                work := sent
                and taken
                and self._run_with_options("alltoall", opts, input, output, counts=sent, recv_counts=taken)
            ):
                return work
        return super().all_to_all_single(output, input, output_split_sizes, input_split_sizes, opts, **named)

    def barrier(self, opts: Any = None, timeout: Any = None) -> Work:
        work = self._try_fast_collective("barrier", opts, None, None, []) if type(opts) is c10d.BarrierOptions else None
        return work or super().barrier(timeout if opts is None else opts)

    def send(self, tensors: Any = None, dst: Any = None, tag: int = 0, **named: Any) -> Work:
        single = dst is not None and type(tensors) is list and len(tensors) == 1
        work = self._try_fast_send_or_recv("send", tensors[0], None, dst, tag) if single else None
        return work or super().send(tensors, dst, tag, **named)

    def recv(self, tensors: Any = None, src: Any = None, tag: int = 0, **named: Any) -> Work:
        if src is None and not named:
            return self.recv_anysource(tensors, tag)
        single = not named and src != ANY_SOURCE and type(tensors) is list and len(tensors) == 1
        work = self._try_fast_send_or_recv("recv", None, tensors[0], src, tag) if single else None
        return work or super().recv(tensors, src, tag, **named)

    _reduce_scatter_base = reduce_scatter_single
    _allgather_base = all_gather_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    alltoall_base = all_to_all_single


def _are_single(outputs: Any, inputs: Any) -> bool:
    return type(outputs) is type(inputs) is list and len(outputs) == len(inputs) == 1


def _is_ready_in_place(x: Any) -> bool:
    """Returns whether the core can use the tensor in place, even on CUDA or where call_plain() cannot read it."""
    return type(x) is torch.Tensor and not has_mode() and lies_ready(x)
