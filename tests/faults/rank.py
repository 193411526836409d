"""A rank that works until something happens to it, or to another one, and writes down what it raises."""

import contextlib
import random
import signal
import threading
import time
from collections.abc import Sequence

import pycoll

from .events import note
from .injection import Injection
from .workload import COUNTS, OPERATIONS, Operation, Prepared, WrongResult, groups, numbers, total, want

MORE = 3  # operations after a fault that ranks survive
PATIENCE = 30.0  # seconds in which the others must have noticed one that they do not


def run(comm: pycoll.Communicator, injection: Injection) -> None:
    """Collective. Errors of pycoll are written down; what else comes is the rank's own end."""
    draw, rank = injection.operations(), comm.rank
    try:
        comm.barrier()  # all have left init(), which would raise what they are to write down here
        for _ in range(injection.steps):
            draw.choice(OPERATIONS)(comm, draw)
        operations = [groups] if injection.moment == "grouping" else OPERATIONS
        if injection.call:
            operations = [Prepared(comm, injection.call, injection.nbytes, draw.randrange(comm.size))]
            comm.barrier()  # Otherwise the fault would come while the others still prepare.
        comm.timeout = injection.kind.timeout
        meet(comm, injection, draw)
        if not injection.ending:
            go_on(comm, injection, draw, operations)
    except WrongResult as wrong:
        note(rank, "wrong", text=str(wrong))
    except pycoll.Error as error:
        note_error(rank, error)
        with contextlib.suppress(type(error)):
            comm.barrier()
            note(rank, "wrong", text="a communicator that has failed went on")
    note(rank, "end")


def meet(comm: pycoll.Communicator, injection: Injection, draw: random.Random) -> None:
    """The fault itself, on the victim; on the others what they do meanwhile."""
    kind, own = injection.kind, random.Random(draw.random())
    x = numbers(comm.rank, own.choice(COUNTS))
    under_way = comm.allreduce(x, wait=False) if injection.moment == "beside" else None

    def act() -> None:
        note(comm.rank, "fault")
        kind.act(comm, own)

    try:
        if comm.rank != injection.victim:
            if kind.meanwhile:
                kind.meanwhile(comm, own)
        elif injection.moment in ("inside", "grouping", "closing"):
            signal.signal(signal.SIGINT, signal.default_int_handler)
            threading.Timer(injection.delay, act).start()
        else:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            act()
    except pycoll.Error as error:
        if not kind.meanwhile:
            raise
        note_error(comm.rank, error)
    if under_way:
        under_way.wait()
        want("allreduce beside the fault", x, total(comm, x.size))


def go_on(
    comm: pycoll.Communicator, injection: Injection, draw: random.Random, operations: Sequence[Operation]
) -> None:
    """A few operations, or as many as it takes to notice that a rank is missing."""
    end = time.monotonic() + PATIENCE
    steps = 0
    while steps < MORE or (injection.kind.ends and time.monotonic() < end):
        draw.choice(operations)(comm, draw)
        steps += 1


def note_error(rank: int, error: pycoll.Error) -> None:
    note(rank, "raised", kind=type(error).__name__, text=str(error), culprit=getattr(error, "rank", None))
