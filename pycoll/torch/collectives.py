"""The collectives of a process group, under the names that torch calls them by, old and new."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from ..comm.refusal import refusing
from . import sparse
from .calls import Call, Calls, Tensors
from .reduce_op import operator_of
from .staging import Staging, only, width
from .work import Work


class Collectives(Calls):
    """Each checks its tensors, and prepares what is called."""

    def _spelled_out(self, name: str, *given: Any, **named: Any) -> Work:
        """A call in one of the other ways that torch knows: it makes lists and options of it, and comes back."""
        while given and given[-1] is None:
            given = given[:-1]
        return getattr(dist.ProcessGroup, name)(self, *given, **named)

    # ---- Reductions

    def allreduce(self, tensors: Tensors, opts: Any = None, *rest: Any, **named: Any) -> Any:
        if type(tensors) is not list or not isinstance(opts, c10d.AllreduceOptions):
            return self._spelled_out("allreduce", tensors, opts, *rest, **named)
        return self._allreduce(tensors, opts)

    @refusing
    def _allreduce(self, tensors: Tensors, opts: Any) -> Work:
        staging = Staging("all_reduce")
        x = only(staging.operation, tensors)
        if x.layout is not torch.strided:
            return sparse.allreduce(self._comm, x, opts)
        operator = operator_of(staging.operation, opts.reduceOp, x.dtype)
        call = partial(self._comm.allreduce, staging.update(x), **operator)
        return self._run("all_reduce", opts, [call], tensors, staging)

    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> Work:
        opts, staging = opts or c10d.AllreduceCoalescedOptions(), Staging("all_reduce_coalesced")
        by_dtype: dict[torch.dtype, Tensors] = {}
        for tensor in tensors:
            by_dtype.setdefault(tensor.dtype, []).append(staging.update(tensor))

        def prepare(dtype: torch.dtype, pieces: Tensors) -> Call:
            return partial(self._comm.allreduce, pieces, **operator_of(staging.operation, opts.reduceOp, dtype))

        calls = self._each(staging, prepare, list(by_dtype), list(by_dtype.values()))
        return self._run("all_reduce_coalesced", opts, calls, tensors, staging)

    @refusing
    def reduce(self, tensors: Tensors, opts: Any = None) -> Work:
        opts, staging = opts or c10d.ReduceOptions(), Staging("reduce")
        x = only(staging.operation, tensors)
        array = staging.update(x) if self._comm.rank == opts.rootRank else staging.read(x)
        call = partial(
            self._comm.reduce, array, root=opts.rootRank, **operator_of(staging.operation, opts.reduceOp, x.dtype)
        )
        return self._run("reduce", opts, [call], tensors, staging)

    @refusing
    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Work:
        opts, staging = opts or c10d.ReduceScatterOptions(), Staging("reduce_scatter")
        out = only(staging.operation, outputs)
        chunks = staging.one_each(only(staging.operation, inputs), self._comm.size)
        staging.want(out, chunks[0].dtype, chunks[self._comm.rank].numel())
        call = partial(
            self._comm.reduce_scatter,
            staging.read_all(chunks),
            staging.write(out),
            counts=_uneven([t.numel() for t in chunks]),
            **operator_of(staging.operation, opts.reduceOp, out.dtype),
        )
        return self._run("reduce_scatter", opts, [call], outputs, staging)

    def reduce_scatter_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> Work:
        return self._reduce_scatters("_reduce_scatter_base", [output], [input], opts)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        return self._reduce_scatters("reduce_scatter_tensor_coalesced", outputs, inputs, opts)

    def _reduce_scatters(self, name: str, outputs: Tensors, inputs: Tensors, opts: Any) -> Work:
        opts, staging = opts or c10d.ReduceScatterOptions(), Staging("reduce_scatter_tensor")

        def prepare(out: torch.Tensor, x: torch.Tensor) -> Call:
            staging.want(x, out.dtype, out.numel() * self._comm.size)
            operator = operator_of(staging.operation, opts.reduceOp, x.dtype)
            return partial(self._comm.reduce_scatter, staging.read(x), staging.write(out), **operator)

        return self._run(name, opts, self._each(staging, prepare, outputs, inputs), outputs, staging)

    # ---- One rank to all, all to one

    @refusing
    def broadcast(self, tensors: Tensors, opts: Any = None, *rest: Any, **named: Any) -> Any:
        if type(tensors) is not list or not isinstance(opts, c10d.BroadcastOptions):
            return self._spelled_out("broadcast", tensors, opts, *rest, **named)
        staging = Staging("broadcast")
        x = only(staging.operation, tensors)
        call = partial(self._comm.broadcast, staging.update(x), root=opts.rootRank)
        return self._run("broadcast", opts, [call], tensors, staging)

    @refusing
    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        opts, staging = opts or c10d.GatherOptions(), Staging("gather")
        x, out, result = only(staging.operation, inputs), None, []
        if self._comm.rank == opts.rootRank:
            result = staging.one_each(only(staging.operation, outputs), self._comm.size)
            for place in result:
                staging.want(place, x.dtype, x.numel())
            out = staging.write_all(result)
        call = partial(self._comm.gather, staging.read(x), out, root=opts.rootRank)
        return self._run("gather", opts, [call], result, staging)

    @refusing
    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Work:
        opts, staging = opts or c10d.ScatterOptions(), Staging("scatter")
        out, x = only(staging.operation, outputs), None
        if self._comm.rank == opts.rootRank:
            chunks = staging.one_each(only(staging.operation, inputs), self._comm.size)
            for chunk in chunks:
                staging.want(chunk, out.dtype, out.numel())
            x = staging.read_all(chunks)
        call = partial(self._comm.scatter, x, staging.write(out), root=opts.rootRank)
        return self._run("scatter", opts, [call], outputs, staging)

    # ---- All to all

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None, *rest: Any, **named: Any) -> Any:
        if type(inputs) is not list or not isinstance(opts, c10d.AllgatherOptions):
            return self._spelled_out("allgather", outputs, inputs, opts, *rest, **named)
        return self._allgathers("all_gather", outputs, inputs, opts)

    def allgather_coalesced(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        # Here outputs are a list for each rank; elsewhere one for each input.
        by_input = [[places[i] for places in outputs if i < len(places)] for i in range(len(inputs))]
        return self._allgathers("all_gather_coalesced", by_input, inputs, opts)

    def _allgathers(self, name: str, outputs: list[Tensors], inputs: Tensors, opts: Any) -> Work:
        opts, staging = opts or c10d.AllgatherOptions(), Staging(name)

        def prepare(places: Tensors, x: torch.Tensor) -> Call:
            staging.one_each(places, self._comm.size)
            staging.want(x, places[0].dtype, places[self._comm.rank].numel())
            counts = _uneven([t.numel() * width(t) for t in places])
            return partial(self._comm.allgather, staging.read(x), staging.write_all(places), counts=counts)

        calls = self._each(staging, prepare, outputs, inputs)
        return self._run(name, opts, calls, [t for places in outputs for t in places], staging)

    def all_gather_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> Work:
        return self._allgather_singles("_all_gather_base", [output], [input], opts)

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        return self._allgather_singles("all_gather_into_tensor_coalesced", outputs, inputs, opts)

    def _allgather_singles(self, name: str, outputs: Tensors, inputs: Tensors, opts: Any) -> Work:
        opts, staging = opts or c10d.AllgatherOptions(), Staging("all_gather_into_tensor")

        def prepare(out: torch.Tensor, x: torch.Tensor) -> Call:
            staging.want(out, x.dtype, x.numel() * self._comm.size)
            return partial(self._comm.allgather, staging.read(x), staging.write(out))

        return self._run(name, opts, self._each(staging, prepare, outputs, inputs), outputs, staging)

    @refusing
    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        opts, staging = opts or c10d.AllToAllOptions(), Staging("all_to_all")
        staging.one_each(inputs, self._comm.size)
        staging.one_each(outputs, self._comm.size)
        staging.want(inputs[0], outputs[0].dtype, inputs[0].numel())
        call = partial(
            self._comm.alltoall,
            staging.read_all(inputs),
            staging.write_all(outputs),
            send_counts=[t.numel() * width(t) for t in inputs],
            recv_counts=[t.numel() * width(t) for t in outputs],
        )
        return self._run("all_to_all", opts, [call], outputs, staging)

    @refusing
    def all_to_all_single(
        self,
        output: torch.Tensor,
        input: torch.Tensor,
        output_split_sizes: Sequence[int] = (),
        input_split_sizes: Sequence[int] = (),
        opts: Any = None,
    ) -> Work:
        opts, staging = opts or c10d.AllToAllOptions(), Staging("all_to_all_single")
        staging.want(input, output.dtype, input.numel())
        sent = staging.split(input, input_split_sizes, "input", self._comm.size)
        received = staging.split(output, output_split_sizes, "output", self._comm.size)
        call = partial(
            self._comm.alltoall, staging.read(input), staging.write(output), send_counts=sent, recv_counts=received
        )
        return self._run("all_to_all", opts, [call], [output], staging)

    def barrier(self, opts: Any = None) -> Work:
        opts = opts or c10d.BarrierOptions()
        return self._run("barrier", opts, [self._comm.barrier], [])

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    allgather_into_tensor_coalesced = all_gather_single_coalesced


def _uneven(counts: list[int]) -> list[int] | None:
    return None if len(set(counts)) == 1 else counts
