"""The collectives of a process group. They expect torch's full signatures, to which forms.py converts every call."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from ..comm.refusal import refusing
from . import sparse
from .calls import Call, Calls, Tensors
from .reduce_op import operator_of, reduce_into
from .staging import Staging, only, width
from .work import Work


class Collectives(Calls):
    """A mixin with torch's collectives, each of which checks its tensors and prepares the communicator's calls."""

    #: The backend whose place the group has taken, such as "gloo" or "nccl", or "".
    replaces = ""

    # ---- Reductions

    @refusing
    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        staging = Staging("all_reduce", self._order)
        x = staging.one_of(tensors, 0)
        if x.layout is not torch.strided:
            return self._run(
                "all_reduce", opts, [sparse.allreduce(self._comm, tensors, opts, staging)], tensors, staging
            )
        operator = operator_of(staging.operation, opts.reduceOp, x.dtype)
        for each in tensors if len(tensors) > 1 else ():
            staging.await_values(each, is_written=True)
        array = staging.update(x)
        for other in tensors[1:]:
            reduce_into(staging.operation, array, staging.read(other), operator["op"])
            staging.copy_later(other, x)
        return self._run("all_reduce", opts, [partial(self._comm.allreduce, array, **operator)], tensors, staging)

    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> Work:
        staging = Staging("all_reduce_coalesced", self._order)
        by_dtype: dict[torch.dtype, Tensors] = {}
        for tensor in tensors:
            by_dtype.setdefault(tensor.dtype, []).append(staging.update(tensor))

        def prepare(dtype: torch.dtype, pieces: Tensors) -> Call:
            return partial(self._comm.allreduce, pieces, **operator_of(staging.operation, opts.reduceOp, dtype))

        calls = self._calls_for_pairs(staging, prepare, list(by_dtype), list(by_dtype.values()))
        return self._run("all_reduce_coalesced", opts, calls, tensors, staging)

    @refusing
    def reduce(self, tensors: Tensors, opts: Any = None) -> Work:
        staging = Staging("reduce", self._order)
        x = only(staging.operation, tensors)
        array = staging.update(x) if self._comm.rank == opts.rootRank else staging.read(x)
        call = partial(
            self._comm.reduce, array, root=opts.rootRank, **operator_of(staging.operation, opts.reduceOp, x.dtype)
        )
        return self._run("reduce", opts, [call], tensors, staging)

    @refusing
    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Work:
        staging = Staging("reduce_scatter", self._order)
        out = only(staging.operation, outputs)
        chunks = staging.one_each(only(staging.operation, inputs), self._comm.size)
        counts = [t.numel() for t in chunks]
        staging.want(out, chunks[0].dtype, counts[self._comm.rank])
        call = partial(
            self._comm.reduce_scatter,
            *staging.apart(
                staging.read_all(staging.unwrap(chunks, written=False)),
                staging.write(out),
                sum(counts[: self._comm.rank]),
            ),
            counts=_counts_if_uneven(counts),
            **operator_of(staging.operation, opts.reduceOp, out.dtype),
        )
        return self._run("reduce_scatter", opts, [call], outputs, staging)

    def reduce_scatter_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> Work:
        return self._run_reduce_scatters("_reduce_scatter_base", [output], [input], opts)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        return self._run_reduce_scatters("reduce_scatter_tensor_coalesced", outputs, inputs, opts)

    def _run_reduce_scatters(self, name: str, outputs: Tensors, inputs: Tensors, opts: Any) -> Work:
        staging = Staging("reduce_scatter_tensor", self._order)

        def prepare(out: torch.Tensor, x: torch.Tensor) -> Call:
            staging.want(x, out.dtype, out.numel() * self._comm.size)
            operator = operator_of(staging.operation, opts.reduceOp, x.dtype)
            arrays = staging.apart(staging.read(x), staging.write(out), out.numel() * self._comm.rank)
            return partial(self._comm.reduce_scatter, *arrays, **operator)

        return self._run(name, opts, self._calls_for_pairs(staging, prepare, outputs, inputs), outputs, staging)

    # ---- One rank to all, all to one

    @refusing
    def broadcast(self, tensors: Tensors, opts: Any = None) -> Work:
        staging = Staging("broadcast", self._order)
        x = staging.one_of(tensors, opts.rootTensor if len(tensors) > 1 else 0)
        array = staging.read(x) if self._comm.rank == opts.rootRank else staging.update(x)
        for other in tensors:
            if other is not x:
                staging.copy_later(other, x)
        call = partial(self._comm.broadcast, array, root=opts.rootRank)
        return self._run("broadcast", opts, [call], tensors, staging)

    @refusing
    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        staging = Staging("gather", self._order)
        x, out, result = only(staging.operation, inputs), None, []
        if self._comm.rank == opts.rootRank:
            result = staging.one_each(only(staging.operation, outputs), self._comm.size)
            for place in result:
                staging.want(place, x.dtype, x.numel())
            out = staging.write_all(staging.unwrap(result, written=True))
        call = partial(self._comm.gather, *staging.apart(staging.read(x), out), root=opts.rootRank)
        return self._run("gather", opts, [call], result, staging)

    @refusing
    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Work:
        staging = Staging("scatter", self._order)
        out, x = only(staging.operation, outputs), None
        place = staging.write(out)
        if self._comm.rank == opts.rootRank:
            chunks = staging.one_each(only(staging.operation, inputs), self._comm.size)
            for chunk in chunks:
                staging.want(chunk, out.dtype, out.numel())
            x, _ = staging.apart(
                staging.read_all(staging.unwrap(chunks, written=False)), place, place.numel() * self._comm.rank
            )
        call = partial(self._comm.scatter, x, place, root=opts.rootRank)
        return self._run("scatter", opts, [call], outputs, staging)

    # ---- All to all

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        count = len(inputs)
        if count > 1 and len(outputs) == count and all(len(places) == count * self._comm.size for places in outputs):
            # As in Gloo, every list gets all inputs of all ranks.
            outputs, inputs = [places[i::count] for places in outputs for i in range(count)], inputs * count
        return self._run_allgathers("all_gather", outputs, inputs, opts)

    def allgather_coalesced(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        # Here outputs are a list for each rank; elsewhere one for each input.
        by_input = [[places[i] for places in outputs if i < len(places)] for i in range(len(inputs))]
        return self._run_allgathers("all_gather_coalesced", by_input, inputs, opts)

    def _run_allgathers(self, name: str, outputs: list[Tensors], inputs: Tensors, opts: Any) -> Work:
        staging = Staging(name, self._order)

        def prepare(places: Tensors, x: torch.Tensor) -> Call:
            staging.one_each(places, self._comm.size)
            staging.want(x, places[0].dtype, places[self._comm.rank].numel())
            counts = _counts_if_uneven([t.numel() * width(t) for t in places])
            out = staging.write_all(staging.unwrap(places, written=True))
            return partial(self._comm.allgather, *staging.apart(staging.read(x), out), counts=counts)

        calls = self._calls_for_pairs(staging, prepare, outputs, inputs)
        return self._run(name, opts, calls, [t for places in outputs for t in places], staging)

    def all_gather_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> Work:
        return self._run_allgather_singles("_all_gather_base", [output], [input], opts)

    def _gathered(self, output: torch.Tensor) -> Tensors:
        """Returns all_gather_single's result list: [output], or one chunk per rank if this group replaces Gloo."""
        return list(output.detach().chunk(self._comm.size)) if self.replaces == "gloo" and output.dim() else [output]

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        return self._run_allgather_singles("all_gather_into_tensor_coalesced", outputs, inputs, opts)

    def _run_allgather_singles(self, name: str, outputs: Tensors, inputs: Tensors, opts: Any) -> Work:
        staging = Staging("all_gather_into_tensor", self._order)

        def prepare(out: torch.Tensor, x: torch.Tensor) -> Call:
            staging.want(out, x.dtype, x.numel() * self._comm.size)
            own = staging.read(x)
            return partial(
                self._comm.allgather, *staging.apart(own, staging.write(out), -own.numel() * self._comm.rank)
            )

        result = self._gathered(outputs[0]) if name == "_all_gather_base" else outputs
        return self._run(name, opts, self._calls_for_pairs(staging, prepare, outputs, inputs), result, staging)

    @refusing
    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        staging = Staging("all_to_all", self._order)
        staging.one_each(inputs, self._comm.size)
        staging.one_each(outputs, self._comm.size)
        staging.want(inputs[0], outputs[0].dtype, inputs[0].numel())
        call = partial(
            self._comm.alltoall,
            *staging.apart(staging.read_all(inputs), staging.write_all(outputs)),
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
        staging = Staging("all_to_all_single", self._order)
        staging.want(input, output.dtype, input.numel())
        sent = staging.split(input, input_split_sizes, "input", self._comm.size)
        received = staging.split(output, output_split_sizes, "output", self._comm.size)
        arrays = staging.apart(staging.read(input), staging.write(output))
        call = partial(self._comm.alltoall, *arrays, send_counts=sent, recv_counts=received)
        return self._run("all_to_all", opts, [call], [output], staging)

    def barrier(self, opts: Any = None) -> Work:
        return self._run("barrier", opts, [self._comm.barrier], [])


def _counts_if_uneven(counts: list[int]) -> list[int] | None:
    return None if len(set(counts)) == 1 else counts
