"""What `pycoll bench` knows of each collective: how it is called here and in MPI, and what must come out."""

from __future__ import annotations

from functools import partial

from .case import Case, Collective, Piece


def _all_chunks(case: Case, source: int = 0) -> list[Piece]:
    return [Piece(case.share, begin=rank * case.share, source=source, of=rank) for rank in range(case.size)]


ALLREDUCE = Collective(
    name="allreduce",
    counts=lambda case: (case.count, None),
    # A sum as programs ask for it, without naming it.
    pycoll=lambda case, send, _: partial(
        case.comm.allreduce, send, *([] if case.op == "sum" else [case.op]), **case.options
    ),
    mpi=lambda case, send, _: partial(case.mpi.Allreduce, case.mpi_in_place, send, case.mpi_op),
    pieces=lambda case: [Piece(case.count)],
    busbw=lambda ranks: 2 * (ranks - 1) / ranks,
    reduces=True,
)

REDUCE_SCATTER = Collective(
    name="reduce_scatter",
    counts=lambda case: (case.count, case.share),
    pycoll=lambda case, send, recv: partial(case.comm.reduce_scatter, send, recv, case.op, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Reduce_scatter_block, send, recv, case.mpi_op),
    pieces=lambda case: [Piece(case.share, source=case.rank * case.share)],
    busbw=lambda ranks: (ranks - 1) / ranks,
    reduces=True,
    per_rank=True,
)

ALLGATHER = Collective(
    name="allgather",
    counts=lambda case: (case.share, case.count),
    pycoll=lambda case, send, recv: partial(case.comm.allgather, send, recv, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Allgather, send, recv),
    pieces=_all_chunks,
    busbw=lambda ranks: (ranks - 1) / ranks,
    per_rank=True,
)

BROADCAST = Collective(
    name="broadcast",
    counts=lambda case: (case.count, None),
    pycoll=lambda case, send, _: partial(case.comm.broadcast, send, 0, **case.options),
    mpi=lambda case, send, _: partial(case.mpi.Bcast, send, 0),
    pieces=lambda case: [Piece(case.count, of=0)],
    busbw=lambda ranks: 1,
)

REDUCE = Collective(
    name="reduce",
    counts=lambda case: (case.count, case.count if case.rank == 0 else None),
    pycoll=lambda case, send, recv: partial(case.comm.reduce, send, case.op, 0, out=recv, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Reduce, send, recv, case.mpi_op, 0),
    pieces=lambda case: [Piece(case.count)] if case.rank == 0 else [],
    busbw=lambda ranks: 1,
    reduces=True,
)

GATHER = Collective(
    name="gather",
    counts=lambda case: (case.share, case.count if case.rank == 0 else None),
    pycoll=lambda case, send, recv: partial(case.comm.gather, send, recv, 0, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Gather, send, recv, 0),
    pieces=lambda case: _all_chunks(case) if case.rank == 0 else [],
    busbw=lambda ranks: (ranks - 1) / ranks,
    per_rank=True,
)

SCATTER = Collective(
    name="scatter",
    counts=lambda case: (case.count if case.rank == 0 else None, case.share),
    pycoll=lambda case, send, recv: partial(case.comm.scatter, send, recv, 0, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Scatter, send, recv, 0),
    pieces=lambda case: [Piece(case.share, source=case.rank * case.share, of=0)],
    busbw=lambda ranks: (ranks - 1) / ranks,
    per_rank=True,
)

ALLTOALL = Collective(
    name="alltoall",
    counts=lambda case: (case.count, case.count),
    pycoll=lambda case, send, recv: partial(case.comm.alltoall, send, recv, **case.options),
    mpi=lambda case, send, recv: partial(case.mpi.Alltoall, send, recv),
    pieces=lambda case: _all_chunks(case, case.rank * case.share),
    busbw=lambda ranks: (ranks - 1) / ranks,
    per_rank=True,
)

SENDRECV = Collective(
    name="sendrecv",
    counts=lambda case: (case.count, case.count),
    pycoll=lambda case, send, recv: partial(case.comm.sendrecv, send, case.next, recv, case.prev),
    mpi=lambda case, send, recv: partial(case.mpi.Sendrecv, send, case.next, 0, recv, case.prev),
    pieces=lambda case: [Piece(case.count, of=case.prev)],
    busbw=lambda ranks: 1,
)

BARRIER = Collective(
    name="barrier",
    counts=lambda case: (None, None),
    pycoll=lambda case, *_: case.comm.barrier,
    mpi=lambda case, *_: case.mpi.Barrier,
    pieces=lambda case: [],
    busbw=lambda ranks: 0,
    has_data=False,
)

COLLECTIVES = {
    each.name: each
    for each in (ALLREDUCE, REDUCE_SCATTER, ALLGATHER, BROADCAST, REDUCE, GATHER, SCATTER, ALLTOALL, SENDRECV, BARRIER)
}
