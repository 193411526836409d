"""Collectives that combine the numbers of all ranks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, overload

from .. import _core
from .._core import Work
from ..base import lazy
from ..errors import InvalidArgument
from .arrays import own_chunk, whole_counts
from .encoding import checked_codec, chunk_encoding, codecs
from .factored import factored_allreduce
from .types import Algorithm, Array, Counts, Op

if TYPE_CHECKING or lazy.is_eager():  # typing.get_type_hints() looks for them here.
    from ..codec.base import Codec
    from ..codec.feedback import Feedback


class Reductions(_core.Communicator):
    """Provides allreduce, reduce and reduce_scatter."""

    @overload
    def allreduce(
        self,
        x: Array,
        op: Op = "sum",
        *,
        out: Array | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[True] = True,
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Array: ...
    @overload
    def allreduce(
        self,
        x: Array,
        op: Op = "sum",
        *,
        out: Array | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[False],
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Work: ...
    @_core.short_call
    def allreduce(
        self,
        x: Array,
        op: Op = "sum",
        *,
        out: Array | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: bool = True,
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Array | Work:
        """Reduces `x` elementwise over all ranks. Every rank gets a bitwise identical result.

        x: the same element type and count on every rank, writable unless `out` is given. Or a list of arrays of one
        element type, reduced in one operation.

        op: the reduction operator. "premul_sum" sums x * factor (floating types only).

        out: the output array; default: in place, into x.

        algo: see pycoll.algorithms("allreduce"); default: chosen by measurement.

        timeout: seconds; default: the communicator's.

        wait: False returns a Work at once; x must then not be accessed until the Work is done. With PowerSGD, the call
        blocks anyway, and returns a finished Work.

        codec: the compression, such as pycoll.Int8() or its name, "int8" (f32, f16 or bf16; sum, avg or premul_sum);
        the same on all ranks. If nodes have several ranks, only traffic between nodes is compressed, unless
        `intra_node` is set.

        feedback: error feedback with as many elements as x; adds its residual to x and stores the new error.

        step: the operation number used to seed random numbers, the same on all ranks; default: the communicator's
        counter.

        Returns the array with the result, or the Work. float16 and bfloat16 are summed in float32 and rounded once, but
        algo="multilevel" rounds at each host that adds to a sum, and PYCOLL_INVARIANT=1 rounds at each addition.

        Raises InvalidArgument, MismatchError (ranks called different operations), PeerFailed, Timeout, TransportError.
        """
        _check_factor("allreduce", op, factor)
        codec = checked_codec("allreduce", codec, feedback, step, intra_node)
        result = x if out is None else out
        if codec is not None and getattr(codec, "needs_matrices", False):  # several allreduces
            options = {"op": op, "algo": algo, "timeout": timeout, "step": step, "intra_node": intra_node}
            return factored_allreduce(self, codec, x, result, feedback=feedback, wait=wait, **options)
        return self._call(
            "allreduce",
            x,
            result,
            result,
            wait,
            op=op,
            factor=factor,
            algo=algo,
            timeout=timeout,
            codec=None if codec is None else codecs().encoder_of(codec),
            feedback=feedback,
            step=step,
            intra_node=intra_node,
        )

    @overload
    def reduce(
        self,
        x: Array,
        op: Op = "sum",
        root: int = 0,
        *,
        out: Array | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[True] = True,
    ) -> Array: ...
    @overload
    def reduce(
        self,
        x: Array,
        op: Op = "sum",
        root: int = 0,
        *,
        out: Array | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[False],
    ) -> Work: ...
    @_core.short_call
    def reduce(
        self,
        x: Array,
        op: Op = "sum",
        root: int = 0,
        *,
        out: Array | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: bool = True,
    ) -> Array | Work:
        """Reduces `x` as allreduce does, but only into `out` or `x` on `root`. Other ranks' x is unchanged."""
        _check_factor("reduce", op, factor)
        result = x if out is None else out
        into = result if self.rank == root else None
        return self._call("reduce", x, into, result, wait, op=op, root=root, factor=factor, algo=algo, timeout=timeout)

    @overload
    def reduce_scatter(
        self,
        x: Array,
        out: Array | None = None,
        op: Op = "sum",
        *,
        counts: Counts | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[True] = True,
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Array: ...
    @overload
    def reduce_scatter(
        self,
        x: Array,
        out: Array | None = None,
        op: Op = "sum",
        *,
        counts: Counts | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[False],
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Work: ...
    @_core.short_call
    def reduce_scatter(
        self,
        x: Array,
        out: Array | None = None,
        op: Op = "sum",
        *,
        counts: Counts | None = None,
        factor: float | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: bool = True,
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Array | Work:
        """Reduces `x`, which holds one chunk per rank in rank order; rank r gets chunk r in `out`.

        out: by default a new array.

        counts: elements of each chunk, the same on all ranks; default: equal chunks.

        codec: any but PowerSGD and SharedScale. Each chunk is encoded once, on its way to its owner; a sparse codec
        selects elements in each chunk separately.

        feedback: error feedback with as many elements as x.

        The other arguments are as in allreduce.
        """
        encoding = chunk_encoding("reduce_scatter", codec, feedback, step, intra_node)
        _check_factor("reduce_scatter", op, factor)
        sizes = whole_counts("reduce_scatter: counts", counts)
        if out is None:
            out = own_chunk("reduce_scatter", x, sizes, self.rank, self.size)
        return self._call(
            "reduce_scatter",
            x,
            out,
            out,
            wait,
            counts=sizes,
            op=op,
            factor=factor,
            algo=algo,
            timeout=timeout,
            **encoding,
        )


def _check_factor(operation: str, op: Op, factor: float | None) -> None:
    if (op == "premul_sum") != (factor is not None):
        raise InvalidArgument(f'{operation}: op="premul_sum" requires factor, and no other op accepts it')
