"""A rank dies at its n-th collective of a handover, or of the recovery from another death.

Random moments seldom hit these short phases. PYCOLL_TEST_FULL=1 tries every n, else a few are tried.
"""

from __future__ import annotations

import itertools
import os
import signal
from collections.abc import Callable
from typing import Any

import pytest
from test_handover import KINDS, Program, run

import pycoll

CALLS = 60  # about as many as the longest of these phases has
POINTS = range(CALLS) if os.environ.get("PYCOLL_TEST_FULL") else range(2, CALLS, 11)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def before(owner: type, name: str, act: Callable[[], object]) -> None:
    method = getattr(owner, name)

    def both(*given: Any, **named: Any) -> Any:
        act()
        return method(*given, **named)

    setattr(owner, name, both)


def die_at(point: int, owner: type, name: str) -> None:
    """At so many collectives after the method is first called."""
    begun, calls = [], itertools.count()
    before(owner, name, lambda: begun.append(True))
    for collective in ("allreduce", "allgather", "barrier", "broadcast", "reduce_scatter", "alltoall"):
        before(pycoll.Communicator, collective, lambda: begun and next(calls) == point and die())


def finish(program: Program, members: list[int]) -> None:
    """Trains until these are the members, after some change; and then a little more."""
    program.train_until(lambda: program.comm.generation > 0 and program.comm.members == members, 3)
    print(program.state())


@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("victim", [0, 2], ids=["member", "newcomer"])
@pytest.mark.parametrize("kind", range(1, len(KINDS)))
def test_in_a_handover(kind: int, victim: int, point: int) -> None:
    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        program = Program(comm, KINDS[kind][0], **KINDS[kind][1])
        if me == victim:
            die_at(point, pycoll.Handover, "_take_in")
        finish(program, sorted({0, 1, 2} - {victim}))

    assert len(set(run(2, 1, body, lost=frozenset({victim})))) == 1


@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("kind", range(1, len(KINDS)))
def test_in_a_recovery(kind: int, point: int) -> None:
    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        program = Program(comm, KINDS[kind][0], **KINDS[kind][1])
        program.train(4, 3)
        if me == 2:
            before(type(program.optimizer), "zero_grad", die)
        if me == 0:
            die_at(point, pycoll.Communicator, "shrink")
        finish(program, [1, 3])

    assert len(set(run(4, 0, body, lost=frozenset({0, 2})))) == 1
