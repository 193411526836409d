"""A rank dies at its n-th collective of a handover, or of the recovery from another death.

Random moments seldom hit these short phases. PYCOLL_TEST_FULL=1 tries every n, else a few are tried.
"""

import itertools
import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.counting_server import counting
from support.effort import FULL, QUICK
from support.growing_training import KINDS, Program, count_samples, run, torch
from support.launch import run_group
from support.waiting import NEVER

import pycoll
from pycoll import mapreduce
from pycoll.mapreduce.phases import Phases

CALLS = 60  # about as many as the longest of these phases has
POINTS = range(CALLS) if FULL else (13,) if QUICK else (2, 13, 24)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def stop() -> None:
    """Until all others have ended."""
    os.kill(os.getpid(), signal.SIGSTOP)
    die()


def before(owner: type, name: str, act: Callable[[], object]) -> None:
    method = getattr(owner, name)

    def both(*given: Any, **named: Any) -> Any:
        act()
        return method(*given, **named)

    setattr(owner, name, both)


def die_at(point: int, owner: type, name: str, end: Callable[[], None] = die) -> None:
    """At so many collectives after the method is first called."""
    begun, calls = [], itertools.count()
    before(owner, name, lambda: begun.append(True))
    for collective in ("allreduce", "allgather", "barrier", "broadcast", "reduce_scatter", "alltoall"):
        before(pycoll.Communicator, collective, lambda: begun and next(calls) == point and end())


def finish(program: Program, members: list[int]) -> None:
    """Trains until these are the members, after some change; and then a little more."""
    program.train_until(lambda: program.comm.generation > 0 and program.members == members, 3)
    print(program.state())


@pytest.mark.sweep
@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("victim", [0, 2], ids=["member", "newcomer"])
@pytest.mark.parametrize("kind", range(1, len(KINDS)))
def test_in_a_handover(kind: int, victim: int, point: int) -> None:
    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        program = Program(comm, KINDS[kind][0], **KINDS[kind][1])
        if me == victim:
            die_at(point, pycoll.Handover, "_apply_membership_change")
        finish(program, sorted({0, 1, 2} - {victim}))

    assert len(set(run(2, 1, body, lost=frozenset({victim})))) == 1


@pytest.mark.sweep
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


@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("second", [False, True], ids=["first death", "second death"])
def test_in_mapreduce(tmp_path: Path, second: bool, point: int) -> None:
    for i in range(8):
        (tmp_path / f"{i}.txt").write_text(f"all own{i} all")

    def body(comm: pycoll.Communicator) -> None:
        if comm.rank == 2 and second:
            before(Phases, "reduce", die)
        if comm.rank == 0:
            die_at(point, *((pycoll.Communicator, "shrink") if second else (Phases, "prepare")))
        source, output = mapreduce.text(f"{tmp_path}/*.txt"), str(tmp_path / "counts")
        mapreduce.run(source, mapreduce.Words(), "sum", output=output, format="jsonl", on_failure="continue")
        if comm.rank == 0:
            die()

    run_group(4, body, 60, killed={0, 2} if second else {0})
    counts = [json.loads(line) for file in (tmp_path / "counts").iterdir() for line in file.read_text().splitlines()]
    assert sorted(counts) == [["all", 16], *([f"own{i}", 1] for i in range(8))]


@pytest.mark.sweep
@pytest.mark.parametrize(("first", "point"), [(stop, CALLS), *((die, point) for point in POINTS)])
def test_in_the_recovery_of_a_parameter_server(first: Callable[[], None], point: int) -> None:
    def body(comm: pycoll.Communicator) -> None:
        with counting(comm, mode="sync") as server:
            if comm.rank == 0:
                die_at(point, pycoll.Communicator, "shrink")
            for push in range(9):
                if (comm.rank, push) == (2, 3):
                    first()
                if (comm.rank, push) == (0, 6):
                    die()
                server.push_pull({name: -torch.ones_like(p) for name, p in server.named_parameters})
            assert all((p == 9).all() for _, p in server.named_parameters)

    run_group(4, body, 60, killed={0, 2})


@pytest.mark.parametrize("point", POINTS)
@pytest.mark.parametrize("victim", [0, 2], ids=["member", "newcomer"])
def test_samples_and_snapshots_in_a_handover(tmp_path: Path, victim: int, point: int) -> None:
    """A parameter counts how often each sample was learnt from."""

    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        going, model = pycoll.ContinuingCommunicator(comm), torch.nn.ParameterList([torch.zeros(60)])
        optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(model, 1.0), comm=going, on_failure="continue")
        batches = pycoll.data.Batches(60, 6, going)
        snapshot = pycoll.Snapshot(model, directory=tmp_path, comm=going)
        handover = pycoll.Handover(model, optimizer, batches, going, followers=[snapshot])
        if me == victim:
            die_at(point, pycoll.Handover, "_apply_membership_change")
        step = handover.grow(0)
        # A death in the last barriers of grow() shrinks the communicator; the snapshot follows in the next grow().
        while going.generation < 2 or victim in handover._members or batches.state_dict()["done"]:
            for mine in batches:
                count_samples(model[0], optimizer, mine)
                step = handover.grow(step + 1)
        assert (model[0] == -batches.epoch).all(), (batches.epoch, model[0])
        snapshot.save(step)
        snapshot.wait()
        assert snapshot.load() == step
        snapshot.close()

    run(2, 1, body, lost=frozenset({victim}))


def test_nobody_waits_long_for_a_member_that_stops_in_a_handover() -> None:
    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        program = Program(comm, pycoll.DistributedOptimizer)
        program.comm.timeout = NEVER
        if me == 0:
            die_at(9, pycoll.Handover, "_apply_membership_change", stop)
        finish(program, [1, 2])

    assert len(set(run(2, 1, body, lost=frozenset({0})))) == 1
