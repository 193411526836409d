"""Ranks are lost at random moments; the others go on: by hand with shrink(), or by themselves."""

import gc
import hashlib
import itertools
import json
import os
import signal
import time
import weakref
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.effort import QUICK
from support.launch import mpi_kind, run_group, run_ranks
from support.survivors import die_within
from support.waiting import NEVER, Flags, is_stopped, until

import pycoll
from pycoll import _core
from pycoll.comm.continuing import ContinuingCommunicator, recovery_of

SEEDS = 4 if QUICK else 12
COUNT = 50_000


def sums(comm: pycoll.Communicator, least: int) -> pycoll.Communicator:
    """Adds up until so many are left; who survives a failure shrinks the group and goes on."""
    while True:
        try:
            x = np.full(COUNT, 1 << comm.world_rank(comm.rank), np.int64)
            comm.allreduce(x)
            assert (x == sum(1 << member for member in comm.members)).all(), (x, comm.members)
            if comm.size == least:
                return comm
        except pycoll.PeerFailed:
            comm = comm.shrink()


@pytest.mark.sweep
@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize("victims", [(0,), (2,), (1, 3), (0, 1, 2)])
def test_shrink(transport: str, victims: tuple[int, ...]) -> None:
    """Of four, also while the others agree on those that are left, or make their group."""
    left = [rank for rank in range(4) if rank not in victims]

    def body(comm: pycoll.Communicator, seed: int) -> None:
        if comm.rank in victims:
            die_within(0.03, seed * 10 + (comm.rank if seed % 2 else 0))
        comm = sums(comm, len(left))
        assert comm.members == left and comm.rank == left.index(comm.members[comm.rank])
        assert 1 <= comm.generation <= len(victims)

    for seed in range(SEEDS // 2):
        run_group(4, lambda comm, seed=seed: body(comm, seed), 30, transport=transport, killed=victims)


def test_a_stopped_rank_is_left_out_and_told() -> None:
    def body(comm: pycoll.Communicator) -> None:
        stopped = comm.allgather_object(os.getpid())[1]
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGSTOP)  # until all others have ended
            with pytest.raises(pycoll.PeerFailed):
                comm.barrier()
            with pytest.raises(pycoll.PartitionLost, match=r"rank 1 on host .* cannot continue"):
                comm.shrink()
            return
        until(lambda: is_stopped(stopped))
        with pytest.raises(pycoll.PeerFailed, match="is stopped"):
            comm.barrier(timeout=0.3)
        assert comm.shrink().members == [0, 2]

    run_group(3, body, 30)


def test_a_stopped_rank_holds_nobody_up_who_goes_on() -> None:
    """One of a node is given a quarter of a second, as one of another node is, and not the timeout."""

    def body(comm: pycoll.Communicator) -> None:
        going = ContinuingCommunicator(comm)
        begin = time.monotonic()
        going.barrier()
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGSTOP)  # until all others have ended
            with pytest.raises((pycoll.PeerFailed, pycoll.PartitionLost)):
                going.barrier()
            return
        assert going.allreduce(np.ones(1))[0] == 2
        assert time.monotonic() - begin > 0.2

    run_group(3, body, 30, op_timeout=NEVER)


def test_a_stopped_rank_is_waited_for_once() -> None:
    """Not by each of twenty communicators, which would outlast the run."""

    def body(comm: pycoll.Communicator) -> None:
        comm._settings = replace(comm._settings, heartbeat=1.6)
        groups = [ContinuingCommunicator(comm.dup()) for _ in range(20)]
        comm.barrier()
        if comm.rank == 1:
            os.kill(os.getpid(), signal.SIGSTOP)  # until all others have ended
            return
        for group in groups:
            group.barrier()
            assert group.members == [0, 2]

    run_group(3, body, 30)


def test_who_does_not_come_is_left_out() -> None:
    agreed = Flags()

    def body(comm: pycoll.Communicator) -> None:
        comm.barrier()
        if comm.rank == 2:
            agreed.wait(0, 1)
            with pytest.raises(pycoll.PartitionLost):
                comm.shrink()
            return
        assert comm.shrink(timeout=1).members == [0, 1]
        agreed.set(comm.rank)

    run_group(3, body, 30)


def test_messages_of_older_generations_are_dropped_and_counted() -> None:
    def body(everybody: pycoll.Communicator) -> None:
        comm = everybody.dup()
        if everybody.rank < 2:
            comm = comm.shrink(timeout=1)
        before = comm.dropped_messages
        everybody.barrier()
        if everybody.rank == 2:
            with pytest.raises(pycoll.PartitionLost):
                comm.shrink(timeout=0.3)
        everybody.barrier()
        if everybody.rank < 2:
            comm = comm.shrink()
            assert comm.members == [0, 1] and comm.dropped_messages > before

    run_group(3, body, 30)


@pytest.mark.slow
@pytest.mark.skipif(mpi_kind() != "openmpi", reason="needs Open MPI's ULFM")
def test_sums_are_finished_over_ulfm() -> None:
    script = Path(__file__).parents[3] / "bench" / "run.py"
    run = run_ranks(script, 1, "python", ["survivors_ulfm", "--pycoll", "--ranks", "4", "--count", "2"])
    assert run.ok and "2 deaths: 0 hung, 0 wrong" in run.stdout, run


def test_who_was_left_out_reaches_no_memory() -> None:
    """It may have been in the middle of an operation that writes to the others' arrays."""
    done = Flags()

    def body(comm: pycoll.Communicator) -> None:
        x = comm.empty(COUNT, np.int64)
        x[:] = comm.rank
        comm.barrier()
        ((segment, _),) = comm._heap._marks.values()
        if comm.rank == 2:
            done.wait(0, 1)
            others = np.frombuffer(_core.Part(segment, 0, x.nbytes, segment.bytes - 1), np.int64)
            others[:] = 99
            done.set(2)
            return
        rank, after = comm.rank, comm.shrink(timeout=1)
        done.set(rank)
        done.wait(2)
        assert (x == comm.rank).all() and (after.allreduce(x) == 1).all()

    run_group(3, body, 30)


def test_after_shrink() -> None:
    """The old group is closed, groups split from it and its memory are not, and the new one is the world."""

    def body(comm: pycoll.Communicator) -> None:
        pair, shared = comm.split(comm.rank // 2), comm.empty(COUNT)
        assert pair is not None
        if comm.rank == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(pycoll.PeerFailed):
            comm.allreduce(shared)
        after = comm.shrink()
        assert pycoll.init() is after and comm.closed and after.timeout == comm.timeout
        with pytest.raises(pycoll.Error, match="closed"):
            comm.barrier()
        if comm.rank < 2:
            assert pair.allgather(np.array([comm.rank])).tolist() == [0, 1]
        shared[:] = 1
        assert (after.allreduce(shared) == 3).all()
        part = after.split(0)
        assert part is not None and part.members == [0, 1, 2]

    run_group(4, body, 30, killed={3})


def test_generations_do_not_pile_up() -> None:
    """Though the program keeps the first one, as pycoll.init() does."""

    def body(first: pycoll.Communicator) -> None:
        comm, past = first, weakref.WeakSet()
        for _ in range(5):
            comm = comm.shrink()
            past.add(comm)
        gc.collect()
        assert list(past) == [comm] and pycoll.init() is comm

    run_group(1, body, 30)


# ---- Operations that survivors finish

CODECS: dict[str, Any] = {
    "dense": None,
    "int8": pycoll.Int8(),
    "topk": pycoll.TopK(0.05),
    "powersgd": pycoll.PowerSGD(2),
}


def gradient(member: int, step: int) -> np.ndarray:
    return np.random.default_rng([member, step]).standard_normal((200, COUNT // 200)).astype(np.float32)


def step_of(comm: Any, member: int, step: int, codec: str, residual: Path) -> tuple[str, list[int]]:
    """In place, with the residual that is in the file: a hash of the result, and whose numbers it is of."""
    x, kind = gradient(member, step), CODECS[codec]
    options: dict[str, Any] = {}
    if kind is not None:
        options = {"codec": kind, "step": step, "feedback": pycoll.Feedback(residual=np.load(residual))}
    work = comm.allreduce(x, "avg", wait=False, **options)
    work.wait()
    if kind is not None:
        np.save(residual.with_name(f"{member}.{step + 1}.npy"), options["feedback"].residual)
    return hashlib.sha256(x.tobytes()).hexdigest(), work.members if hasattr(work, "members") else comm.members


@pytest.mark.sweep
@pytest.mark.parametrize("codec", CODECS)
def test_sums_are_those_of_a_fresh_run(codec: str, tmp_path: Path) -> None:
    """From each death on, to the bit, in place and with error feedback."""
    steps = 40
    for member in range(4):
        np.save(tmp_path / f"{member}.0.npy", np.zeros(COUNT, np.float32))

    def train(comm: pycoll.Communicator) -> None:
        me, going = comm.rank, ContinuingCommunicator(comm)
        for step in range(steps):
            if me in (1, 3) and step == 12 * me:
                die_within(0.004, me)
            if me in (1, 3) and step == 12 * me + 3:
                time.sleep(NEVER)  # its timer is late
            print(json.dumps([step, *step_of(going, me, step, codec, tmp_path / f"{me}.{step}.npy")]))
        assert going.members == [0, 2] and going.generation == 2

    one, other = run_group(4, train, 60, killed={1, 3})
    assert one == other and len(one.splitlines()) == steps
    found = [json.loads(line) for line in one.splitlines()]
    assert [members for _, _, members in found][:: steps - 1] == [[0, 1, 2, 3], [0, 2]]
    for before, (step, result, members) in itertools.pairwise(found):
        if members == before[2]:
            continue

        def fresh(comm: pycoll.Communicator, step: int = step, members: list[int] = members) -> None:
            me = members[comm.rank]
            print(step_of(comm, me, step, codec, tmp_path / f"{me}.{step}.npy")[0])

        assert run_group(len(members), fresh, 30) == [f"{result}\n"] * len(members)


def test_what_has_a_part_for_every_rank_is_called_again() -> None:
    def body(comm: pycoll.Communicator) -> None:
        seen: list[list[int]] = []
        going = ContinuingCommunicator(comm, seen.append)
        me = comm.rank
        if me == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(pycoll.PeerFailed, match="the remaining 2 ranks can call allgather again"):
            going.allgather(np.array([me]))
        assert going.allgather(np.array([me])).tolist() == [0, 2] and seen == [[0, 2]]
        assert going.allgather_object({me}) == [{0}, {2}] and going.broadcast_object(me, root=1) == 2
        x = np.array([me + 1.0])
        assert going.reduce(x, root=1)[0] == (4 if me == 2 else 1)

    run_group(3, body, 30, killed={1})


def test_a_root_keeps_its_number() -> None:
    """Also the one that is meant where none is named."""

    def body(comm: pycoll.Communicator) -> None:
        me, going = comm.rank, ContinuingCommunicator(comm)
        if me == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        x = np.array([me])
        assert going.broadcast(x, root=2)[0] == 2
        x[0] = me
        assert going.broadcast(x)[0] == 1  # who is rank 0 now
        assert going.reduce(np.array([1]), root=0)[0] == (2 if me == 1 else 1)

    run_group(3, body, 30, killed={0})


def test_without_a_root_there_is_nothing_to_broadcast() -> None:
    def body(comm: pycoll.Communicator) -> None:
        me, going = comm.rank, ContinuingCommunicator(comm)
        if me == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        with pytest.raises(pycoll.PeerFailed, match="remaining 2 ranks can call broadcast again"):
            going.broadcast(np.array([me]))

    run_group(3, body, 30, killed={0})


def test_wrong_arguments_are_refused_by_all() -> None:
    def body(comm: pycoll.Communicator) -> None:
        going = ContinuingCommunicator(comm)
        for wrong in ([1.0, 2.0], None, "text", np.ones((4, 4))[:, 1]):
            with pytest.raises(pycoll.InvalidArgument):
                going.allreduce(wrong if comm.rank == 0 else np.ones(4))
        assert going.allreduce(np.ones(4))[0] == 2

    run_group(2, body, 30)


def test_a_lost_root_is_an_error_and_arrays_stay() -> None:
    def body(comm: pycoll.Communicator) -> None:
        me, going = comm.rank, ContinuingCommunicator(comm)
        if me == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        x = np.full(COUNT, me + 1.0)
        with pytest.raises(pycoll.PeerFailed, match="rank 2"):
            going.reduce(x, root=2)
        assert (x == me + 1).all() and (going.allreduce(x) == 3).all()
        with pytest.raises(pycoll.InvalidArgument, match="named rank 2, wanted 0 to 1"):
            going.broadcast(x, root=2)

    run_group(3, body, 30, killed={2})


def test_an_operation_that_never_ends_is_not_repeated_for_ever() -> None:
    def body(comm: pycoll.Communicator) -> None:
        going = ContinuingCommunicator(comm)

        def deadlock() -> None:
            going.recv(np.empty(1), 1 - going.rank, timeout=0.1)

        with pytest.raises(pycoll.Timeout, match="interrupted 3 times in one operation although all 2 ranks are alive"):
            recovery_of(going).run(deadlock)

    run_group(2, body, 30)
