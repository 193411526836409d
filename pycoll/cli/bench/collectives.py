"""Declares each collective for `pycoll bench`: its call in pycoll and in MPI, and its expected result."""

from collections.abc import Callable
from functools import partial
from typing import Any

from .case import IN_PLACE, OUT_OF_PLACE, Case, Collective, Piece


def _expected_chunks_of_all_ranks(case: Case, source: int = 0) -> list[Piece]:
    return [Piece(case.share, begin=rank * case.share, source=source, of=rank) for rank in range(case.size)]


def _allreduce_call(case: Case, send: Any, recv: Any) -> Callable[[], Any]:
    # Defaults are not named, as in most programs.
    op, out = [] if case.op == "sum" else [case.op], {} if recv is None else {"out": recv}
    return partial(case.comm.allreduce, send, *op, **out, **case.options)


def _mpi_allreduce_call(case: Case, send: Any, recv: Any) -> Callable[[], Any]:
    recv = send if recv is None else recv
    return partial(case.mpi.Allreduce, case.mpi_buffer(send, recv), recv, case.mpi_op)


def _mpi_reduce_scatter_call(case: Case, send: Any, recv: Any) -> Callable[[], Any]:
    whole = send if case.placement == IN_PLACE else recv
    return partial(case.mpi.Reduce_scatter_block, case.mpi_buffer(send, recv), whole, case.mpi_op)


def _broadcast_counts(case: Case) -> tuple[int | None, int | None]:
    if case.placement == OUT_OF_PLACE:
        return case.count if case.is_root else None, case.count
    return case.count, None


def _broadcast_call(broadcast: Callable[..., Any], root: int, send: Any, recv: Any) -> Callable[[], Any]:
    """Returns a function that runs the broadcast once.

    A broadcast takes only one array, so in an out-of-place case the root first copies `send` into `recv`.
    """
    call = partial(broadcast, send if recv is None else recv, root)
    if send is None or recv is None:
        return call

    def copy_and_call() -> None:
        recv[:] = send
        call()

    return copy_and_call


ALLREDUCE = Collective(
    name="allreduce",
    counts=lambda case: (case.count, case.count if case.placement == OUT_OF_PLACE else None),
    pycoll=_allreduce_call,
    mpi=_mpi_allreduce_call,
    pieces=lambda case: [Piece(case.count)],
    busbw=lambda ranks: 2 * (ranks - 1) / ranks,
    reduces=True,
    takes_codec=True,
    placements=(IN_PLACE, OUT_OF_PLACE),
)

REDUCE_SCATTER = Collective(
    name="reduce_scatter",
    counts=lambda case: (case.count, case.share),
    pycoll=lambda case, send, recv: partial(case.comm.reduce_scatter, send, recv, case.op, **case.options),
    mpi=_mpi_reduce_scatter_call,
    pieces=lambda case: [Piece(case.share, source=case.rank * case.share)],
    busbw=lambda ranks: (ranks - 1) / ranks,
    reduces=True,
    per_rank=True,
    takes_codec=True,
)

ALLGATHER = Collective(
    name="allgather",
    counts=lambda case: (case.share, case.count),
    pycoll=lambda case, send, recv: partial(case.comm.allgather, send, recv, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Allgather, case.mpi_buffer(send, recv), recv),
    pieces=_expected_chunks_of_all_ranks,
    busbw=lambda ranks: (ranks - 1) / ranks,
    per_rank=True,
    takes_codec=True,
)

BROADCAST = Collective(
    name="broadcast",
    counts=_broadcast_counts,
    pycoll=lambda case, send, recv: _broadcast_call(
        partial(case.comm.broadcast, **case.options), case.root, send, recv
    ),
    mpi=lambda case, send, recv: _broadcast_call(case.mpi.Bcast, case.root, send, recv),
    pieces=lambda case: [Piece(case.count, of=case.root)],
    busbw=lambda ranks: 1,
    has_root=True,
    placements=(IN_PLACE, OUT_OF_PLACE),
)

REDUCE = Collective(
    name="reduce",
    counts=lambda case: (case.count, case.count if case.is_root else None),
    pycoll=lambda case, send, recv: partial(case.comm.reduce, send, case.op, case.root, out=recv, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Reduce, case.mpi_buffer(send, recv), recv, case.mpi_op, case.root),
    pieces=lambda case: [Piece(case.count)] if case.is_root else [],
    busbw=lambda ranks: 1,
    reduces=True,
    has_root=True,
)

GATHER = Collective(
    name="gather",
    counts=lambda case: (case.share, case.count if case.is_root else None),
    pycoll=lambda case, send, recv: partial(case.comm.gather, send, recv, case.root, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Gather, case.mpi_buffer(send, recv), recv, case.root),
    pieces=lambda case: _expected_chunks_of_all_ranks(case) if case.is_root else [],
    busbw=lambda ranks: (ranks - 1) / ranks,
    per_rank=True,
    has_root=True,
)

SCATTER = Collective(
    name="scatter",
    counts=lambda case: (case.count if case.is_root else None, case.share),
    pycoll=lambda case, send, recv: partial(case.comm.scatter, send, recv, case.root, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Scatter, send, case.mpi_buffer(recv, send), case.root),
    pieces=lambda case: [Piece(case.share, source=case.rank * case.share, of=case.root)],
    busbw=lambda ranks: (ranks - 1) / ranks,
    per_rank=True,
    has_root=True,
)

ALLTOALL = Collective(
    name="alltoall",
    counts=lambda case: (case.count, case.count),
    pycoll=lambda case, send, recv: partial(case.comm.alltoall, send, recv, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Alltoall, send, recv),
    pieces=lambda case: _expected_chunks_of_all_ranks(case, case.rank * case.share),
    busbw=lambda ranks: (ranks - 1) / ranks,
    per_rank=True,
    placements=(OUT_OF_PLACE,),
)

SENDRECV = Collective(
    name="sendrecv",
    counts=lambda case: (case.count, case.count),
    pycoll=lambda case, send, recv: partial(case.comm.sendrecv, send, case.next, recv, case.prev),
    mpi=lambda case, send, recv: partial(case.mpi.Sendrecv, send, case.next, 0, recv, case.prev),
    pieces=lambda case: [Piece(case.count, of=case.prev)],
    busbw=lambda ranks: 1,
    placements=(OUT_OF_PLACE,),
)

BARRIER = Collective(
    name="barrier",
    counts=lambda case: (None, None),
    pycoll=lambda case, *_: case.comm.barrier,
    mpi=lambda case, *_: case.mpi.Barrier,
    pieces=lambda case: [],
    busbw=lambda ranks: 0,
    has_data=False,
    placements=(OUT_OF_PLACE,),
)

COLLECTIVES = {
    each.name: each
    for each in (ALLREDUCE, REDUCE_SCATTER, ALLGATHER, BROADCAST, REDUCE, GATHER, SCATTER, ALLTOALL, SENDRECV, BARRIER)
}
