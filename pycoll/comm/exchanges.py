"""Collectives that move data between ranks without reducing it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, overload

from .. import _core
from .._core import Work
from ..base import lazy
from .arrays import all_chunks, own_chunk, whole_counts
from .encoding import chunk_encoding
from .types import Algorithm, Array, Counts

if TYPE_CHECKING or lazy.is_eager():  # typing.get_type_hints() looks for them here.
    from ..codec.base import Codec
    from ..codec.feedback import Feedback


class Exchanges(_core.Communicator):
    """Provides broadcast, allgather, gather, scatter, alltoall and barrier.

    `algo`, `timeout` and `wait` are as in allreduce.
    """

    @overload
    def broadcast(
        self,
        x: Array,
        root: int = 0,
        *,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[True] = True,
    ) -> Array: ...
    @overload
    def broadcast(
        self,
        x: Array,
        root: int = 0,
        *,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[False],
    ) -> Work: ...
    @_core.short_call
    def broadcast(
        self, x: Array, root: int = 0, *, algo: Algorithm | None = None, timeout: float | None = None, wait: bool = True
    ) -> Array | Work:
        """Copies root's `x` into every rank's. x may be a list of arrays."""
        return self._call("broadcast", x, x, x, wait, root=root, algo=algo, timeout=timeout)

    @overload
    def allgather(
        self,
        x: Array,
        out: Array | None = None,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[True] = True,
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Array: ...
    @overload
    def allgather(
        self,
        x: Array,
        out: Array | None = None,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[False],
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Work: ...
    @_core.short_call
    def allgather(
        self,
        x: Array,
        out: Array | None = None,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: bool = True,
        codec: Codec | str | None = None,
        feedback: Feedback | None = None,
        step: int | None = None,
        intra_node: bool = False,
    ) -> Array | Work:
        """Puts every rank's `x` into `out`, in rank order.

        out: by default a new array.

        counts: the element count of each rank, if they differ.

        codec: any but PowerSGD and SharedScale, for f32, f16 or bf16. Every rank gets the same bits, since a rank
        decodes its own chunk too.

        feedback: error feedback with as many elements as x.

        step, intra_node: as in allreduce.
        """
        encoding = chunk_encoding("allgather", codec, feedback, step, intra_node)
        sizes = whole_counts("allgather: counts", counts)
        if out is None:
            out = all_chunks("allgather", x, sizes, self.rank, self.size)
        return self._call("allgather", x, out, out, wait, counts=sizes, algo=algo, timeout=timeout, **encoding)

    @overload
    def gather(
        self,
        x: Array,
        out: Array | None = None,
        root: int = 0,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[True] = True,
    ) -> Array | Any: ...  # None on other ranks than root
    @overload
    def gather(
        self,
        x: Array,
        out: Array | None = None,
        root: int = 0,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[False],
    ) -> Work: ...
    @_core.short_call
    def gather(
        self,
        x: Array,
        out: Array | None = None,
        root: int = 0,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: bool = True,
    ) -> Array | Work | None:
        """Puts every rank's `x` into `out` on `root`, with arguments as in allgather. Other ranks get None."""
        sizes = whole_counts("gather: counts", counts)
        if self.rank != root:
            out = None
        elif out is None:
            out = all_chunks("gather", x, sizes, self.rank, self.size)
        return self._call("gather", x, out, out, wait, counts=sizes, root=root, algo=algo, timeout=timeout)

    @overload
    def scatter(
        self,
        x: Array | None,
        out: Array | None = None,
        root: int = 0,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[True] = True,
    ) -> Array: ...
    @overload
    def scatter(
        self,
        x: Array | None,
        out: Array | None = None,
        root: int = 0,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[False],
    ) -> Work: ...
    @_core.short_call
    def scatter(
        self,
        x: Array | None,
        out: Array | None = None,
        root: int = 0,
        *,
        counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: bool = True,
    ) -> Array | Work:
        """Sends chunk r of root's `x` to rank r, in `out`.

        x: read only on the root.
        out: required on all ranks but the root.
        counts: elements of each chunk; default: equal chunks.
        """
        sizes = whole_counts("scatter: counts", counts)
        if self.rank != root:
            x = None
        elif out is None:
            out = own_chunk("scatter", x, sizes, self.rank, self.size)
        return self._call("scatter", x, out, out, wait, counts=sizes, root=root, algo=algo, timeout=timeout)

    @overload
    def alltoall(
        self,
        x: Array,
        out: Array | None = None,
        *,
        send_counts: Counts | None = None,
        recv_counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[True] = True,
    ) -> Array: ...
    @overload
    def alltoall(
        self,
        x: Array,
        out: Array | None = None,
        *,
        send_counts: Counts | None = None,
        recv_counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: Literal[False],
    ) -> Work: ...
    @_core.short_call
    def alltoall(
        self,
        x: Array,
        out: Array | None = None,
        *,
        send_counts: Counts | None = None,
        recv_counts: Counts | None = None,
        algo: Algorithm | None = None,
        timeout: float | None = None,
        wait: bool = True,
    ) -> Array | Work:
        """Sends chunk p of `x` to rank p, and receives chunk p of `out` from rank p.

        send_counts, recv_counts: elements to and from each rank, if they differ; sender and receiver must agree.
        out: by default a new array.
        """
        sent = whole_counts("alltoall: send_counts", send_counts)
        received = whole_counts("alltoall: recv_counts", recv_counts)
        if out is None:
            out = all_chunks("alltoall", x, received, self.rank, 1)
        return self._call("alltoall", x, out, out, wait, counts=sent, recv_counts=received, algo=algo, timeout=timeout)

    @overload
    def barrier(self, *, timeout: float | None = None, wait: Literal[True] = True) -> None: ...
    @overload
    def barrier(self, *, timeout: float | None = None, wait: Literal[False]) -> Work: ...
    @_core.short_call
    def barrier(self, *, timeout: float | None = None, wait: bool = True) -> Work | None:
        """Returns when all ranks have called it."""
        return self._call("barrier", None, None, None, wait, timeout=timeout)
