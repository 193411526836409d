"""Latency and bandwidth between two ranks, defined as in osu_latency and osu_bw of the OSU Micro-Benchmarks."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from .case import OUT_OF_PLACE, Case, Collective, Piece


def _ping_pong_call(case: Case, send: Callable[[], Any], receive: Callable[[], Any]) -> Callable[[], None]:
    first, second = (send, receive) if case.rank == 0 else (receive, send)

    def round_trip() -> None:
        first()
        second()

    return round_trip


def _window_arrays(case: Case, send: Any, recv: Any) -> list[Any]:
    """Returns one array for each of the `case.window` messages that are in flight at once.

    Unlike in osu_bw, each receive has its own array, since concurrent receives must not overlap in memory.
    """
    if case.rank == 0:
        return [send] * case.window
    return [recv[i * case.count : (i + 1) * case.count] for i in range(case.window)]


def _bandwidth_call(case: Case, send: Any, recv: Any) -> Callable[[], None]:
    comm, other = case.comm, case.next
    start, acknowledge = (comm.send, comm.recv) if case.rank == 0 else (comm.recv, comm.send)
    arrays, acknowledgement = _window_arrays(case, send, recv), np.zeros(1, np.int32)

    def call() -> None:
        for work in [start(array, other, wait=False) for array in arrays]:
            work.wait()
        acknowledge(acknowledgement, other, tag=1)

    return call


def _mpi_bandwidth_call(case: Case, send: Any, recv: Any) -> Callable[[], None]:
    from mpi4py.MPI import Request

    mpi, other = case.mpi, case.next
    start, acknowledge = (mpi.Isend, mpi.Recv) if case.rank == 0 else (mpi.Irecv, mpi.Send)
    arrays, acknowledgement = _window_arrays(case, send, recv), np.zeros(1, np.int32)

    def call() -> None:
        Request.Waitall([start(array, other, 0) for array in arrays])
        acknowledge(acknowledgement, other, 1)

    return call


# The one-way latency is half of a round trip of blocking calls.
LATENCY = Collective(
    name="latency",
    counts=lambda case: (case.count, case.count),
    pycoll=lambda case, send, recv: _ping_pong_call(
        case, partial(case.comm.send, send, case.next), partial(case.comm.recv, recv, case.next)
    ),
    mpi=lambda case, send, recv: _ping_pong_call(
        case, partial(case.mpi.Send, send, case.next, 0), partial(case.mpi.Recv, recv, case.next, 0)
    ),
    pieces=lambda case: [Piece(case.count, of=case.next)],
    busbw=lambda ranks: 1,
    placements=(OUT_OF_PLACE,),
    messages=lambda case: 2,
)

# Rank 0 starts a window of sends, and rank 1 acknowledges when it has received them all.
BANDWIDTH = Collective(
    name="bandwidth",
    counts=lambda case: (case.count, None) if case.rank == 0 else (None, case.count * case.window),
    pycoll=_bandwidth_call,
    mpi=_mpi_bandwidth_call,
    pieces=lambda case: [Piece(case.count, begin=i * case.count, of=0) for i in range(case.window) if case.rank == 1],
    busbw=lambda ranks: 1,
    placements=(OUT_OF_PLACE,),
    messages=lambda case: case.window,
)

POINT_TO_POINT = {each.name: each for each in (LATENCY, BANDWIDTH)}
