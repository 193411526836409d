"""A rank is lost at the very end of an operation: one survivor is through with it, and another one is not."""

import itertools
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from faults.network.job import PATIENCE
from support.growing_training import Program, run
from support.launch import run_group

import pycoll
from pycoll import gossip
from pycoll.comm.continuing import recovery_of
from pycoll.runtime.bootstrap.rendezvous import GroupRendezvous
from pycoll.runtime.membership.survivors import Survivors


def split_at(thing: Any, method: str, comm: Any, line: pycoll.Communicator, skip: int = 0) -> None:
    """The last rank dies in a call of the method, the next but `skip`: it fails on rank 0, and on no other.

    comm: that the call is on. line: of the same ranks, for nothing else.
    """
    real, victim, calls = getattr(thing, method), line.size - 1, itertools.count()

    def call(*given: Any, **named: Any) -> Any:
        result = real(*given, **named)
        if next(calls) != skip:
            return result
        if named.get("wait") is False:
            result.wait()
        if line.rank == victim:
            for rank in range(victim):
                line.recv(np.zeros(1), rank)
            os.kill(os.getpid(), signal.SIGKILL)
        with suppress(pycoll.PeerFailed):
            line.send(np.zeros(1), victim)
        if line.rank == 0:
            comm.recv(np.zeros(1), victim, tag=99)  # which raises
        return result

    setattr(thing, method, call)


def alike(body: Callable[[pycoll.Communicator], None], transport: str = "auto") -> str:
    """What both survivors of three ranks have printed."""
    one, other = run_group(3, body, 60, transport=transport, killed={2})
    assert one == other
    return one.strip()


@pytest.mark.sweep
@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize("method", ["allreduce", "barrier"])  # the two halves of a confirmation
@pytest.mark.parametrize("then", ["grow", "allgather", "another"])
def test_what_follows_an_operation(then: str, method: str, transport: str) -> None:
    def body(comm: pycoll.Communicator) -> None:
        line, another, going = comm.dup(), comm.dup(), pycoll.ContinuingCommunicator(comm)
        going.barrier()
        split_at(comm, method, comm, line)
        print(going.broadcast(np.array([comm.rank]), root=2), going.members)
        if then == "grow":
            going.grow()
        elif then == "allgather":
            with pytest.raises(pycoll.PeerFailed):
                going.allgather(np.ones(1))
        else:
            assert another.shrink().members == [0, 1]
        print(going.allreduce(np.array([1])), going.members)

    assert alike(body, transport) == "[2] [0, 1, 2]\n[2] [0, 1]"


@pytest.mark.parametrize("letters", [0, 1, 2])
def test_another_one_is_lost_while_they_ask_each_other(letters: int) -> None:
    """Rank 2 of four, after so many exchanges."""

    def body(comm: pycoll.Communicator) -> None:
        line, another, going = comm.dup(), comm.dup(), pycoll.ContinuingCommunicator(comm)
        going.barrier()
        split_at(comm, "allreduce", comm, line)
        real = Survivors.allgather

        def last_words(survivors: Survivors, mine: bytes) -> None:
            for _ in range(letters):
                real(survivors, mine)
            os.kill(os.getpid(), signal.SIGKILL)

        if comm.rank == 2:
            Survivors.allgather = last_words
        assert going.allgather(np.array([comm.rank])).tolist() == going.members == [0, 1, 2, 3]
        assert another.shrink().members == [0, 1]
        assert going.allreduce(np.array([1]))[0] == 2

    run_group(4, body, 60, killed={2, 3})


def stop_between_halves(comm, victim):
    """In the next confirmation, the victim alone gets through the first half, and is stopped. Returns what wakes it."""
    pid, real = int(comm.broadcast(np.array([os.getpid()]), root=victim)[0]), comm.allreduce

    def first_half(*given):
        del comm.allreduce
        result = real(*given)
        if comm.rank == victim:
            os.kill(pid, signal.SIGSTOP)
        else:
            comm.recv(np.zeros(1), victim, tag=99)  # which raises
        return result

    comm.allreduce = first_half
    return lambda: os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_rank_that_is_heard_again_after_the_others_have_decided_is_removed(transport) -> None:
    def body(comm):
        going = pycoll.ContinuingCommunicator(comm)
        going.barrier()
        wake, shrink = stop_between_halves(comm, 2), comm.shrink
        comm.shrink = lambda: (wake(), time.sleep(0.3), shrink())[-1]
        try:
            going.barrier()
            going.grow()
            print(going.allreduce(np.array([1])), going.members)
        except pycoll.PartitionLost:
            print("removed")

    said = run_group(3, body, 60, transport=transport, heartbeat=1.5)
    assert [each.strip() for each in said] == ["[2] [0, 1]", "[2] [0, 1]", "removed"]


def test_ranks_without_a_quorum_wait_for_the_one_that_knows() -> None:
    def body(comm):
        comm._settings = replace(comm._settings, heartbeat=None)
        going = pycoll.ContinuingCommunicator(comm)
        going.barrier()
        wake, recv = stop_between_halves(comm, 0), comm.recv

        def interrupted(*given, **named):
            threading.Timer(PATIENCE + 2, wake).start()
            return recv(*given, **named)

        comm.recv = interrupted
        going.barrier()
        going.grow()
        print(going.allreduce(np.array([1])), going.members)

    assert {each.strip() for each in run_group(2, body, 60)} == {"[2] [0, 1]"}


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ShardedOptimizer", "LocalSGD", "DiLoCo"])
def test_a_step_and_then_the_programs_communicator(kind: str) -> None:
    options = {"LocalSGD": {"sync_every": 2}, "DiLoCo": {"sync_every": 3, "delay": 2}}.get(kind, {})

    def body(comm: pycoll.Communicator) -> None:
        line, program = comm.dup(), Program(comm, getattr(pycoll, kind), 8, **options)
        program.train(3, 8)
        own = getattr(program.optimizer._comm, "current", program.optimizer._comm)
        split_at(own, "barrier", own, line, skip=0 if kind == "DistributedOptimizer" else 1)  # the step's last
        program.train(2, 6)
        program.optimizer.synchronize()
        print(program.state())

    alike(body)


def test_the_programs_communicator_and_then_a_step() -> None:
    def body(comm: pycoll.Communicator) -> None:
        line, program = comm.dup(), Program(comm, pycoll.DistributedOptimizer, 8)
        program.train(3, 2)
        split_at(comm, "barrier", comm, line)
        program.train(2, 2)
        print(program.state())

    alike(body)


def test_only_some_get_the_sharded_parameters() -> None:
    def body(comm: pycoll.Communicator) -> None:
        line, program = comm.dup(), Program(comm, pycoll.ShardedOptimizer, 8)
        program.train(3, 2)
        split_at(program.optimizer._comm, "allgather", program.optimizer._comm, line)
        program.train(2, 2)
        print(program.state())

    alike(body)


def test_only_some_hear_their_neighbours() -> None:
    def body(comm: pycoll.Communicator) -> None:
        line, program = comm.dup(), Program(comm, gossip.GossipOptimizer, 8, on_members=print)
        program.train(3, 2)
        split_at(program.optimizer, "_mix", program.optimizer._comm, line)
        program.train(2, 2)
        print(program.state())

    assert alike(body).startswith("[0, 1]\n")


def test_a_step_and_then_a_comparison_of_speeds() -> None:
    def body(comm: pycoll.Communicator) -> None:
        line, program = comm.dup(), Program(comm, pycoll.DistributedOptimizer, 8)
        optimizer = program.optimizer
        watch = pycoll.SlownessWatch(optimizer, comm, window=3)
        for step in range(7):
            if step == 3:  # with which a window ends
                split_at(optimizer._comm, "barrier", optimizer._comm, line)
            sum(p.sum() for p in program.model.parameters()).backward()
            optimizer.step()
        print(watch._members)

    assert alike(body) == "[0, 1]"


@pytest.mark.parametrize(("method", "skip"), [("allreduce", 1), ("barrier", 0)])
def test_the_end_of_grow(method: str, skip: int) -> None:
    """Both survivors go on in the same group, and the newcomer asks again until it is in it."""

    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        going = pycoll.ContinuingCommunicator(comm)
        if me == 3:
            recovery_of(going).follow(comm._lineage.join(lambda _: None))
            going.allreduce(np.ones(1))
        else:
            line, join_server = comm.dup(), comm._lineage.open_join_server()
            while not going.allreduce(np.array([comm._lineage.poll_join_server().waiting]))[0]:
                join_server.reply([])
            split_at(comm, method, comm, line, skip)
            going.grow()
            while going.allreduce(np.ones(1))[0] < 3:
                join_server.reply([])
                going.grow()
        print(going.size, going.members)

    (said,) = set(run(3, 1, body, lost=frozenset({2})))
    assert said.startswith("3 [0, 1, ")


def test_nobody_waits_in_a_group_that_a_neighbour_could_not_finish(monkeypatch) -> None:
    def body(comm):
        allgather, calls = GroupRendezvous.allgather, itertools.count(1)

        def interrupted(self, mine):
            gathered = allgather(self, mine)
            if next(calls) == 2 and comm.rank == 1:
                raise pycoll.PeerFailed("a rank of another node has died")
            return gathered

        monkeypatch.setattr(GroupRendezvous, "allgather", interrupted)
        with pytest.raises(pycoll.PeerFailed):
            comm.dup()
        comm.barrier()

    run_group(2, body)
