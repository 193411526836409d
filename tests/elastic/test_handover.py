"""Processes join a training that is under way, with pycoll.Handover."""

import importlib
import itertools
import mmap
import os
import signal
import threading
import time
from typing import Any

import numpy as np
import pytest
from support.growing_training import KINDS, Program, count_samples, run
from support.launch import run_group
from support.stops import resume, stop
from support.survivors import die_within
from support.waiting import NEVER, Flags, until

torch = pytest.importorskip("torch")

import pycoll  # noqa: E402
from pycoll.elastic.handover import background_copy, handover, step_log  # noqa: E402, F401 - imported once, before ranks are forked
from pycoll.elastic.handover.join_poll import JoinPoll  # noqa: E402
from pycoll.runtime.membership import recovery  # noqa: E402
from pycoll.runtime.membership.confirmation import confirm  # noqa: E402

importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all ranks


@pytest.mark.sweep
@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize("kind", range(len(KINDS)))
def test_a_newcomer_has_what_the_others_have(kind: int, transport: str) -> None:
    what, options = KINDS[kind]

    def body(comm: pycoll.Communicator, *_: Any) -> None:
        program = Program(comm, what, **options)
        program.train(4)
        print(program.state())

    assert len(set(run(2, 2, body, transport))) == 1


@pytest.mark.parametrize(("kind", "options"), [(pycoll.DistributedOptimizer, {}), (pycoll.DiLoCo, {"sync_every": 2})])
def test_a_newcomer_gets_the_mean_of_the_residuals(kind: Any, options: dict[str, Any]) -> None:
    def body(comm: pycoll.Communicator, me: int, everybody: pycoll.Communicator) -> None:
        program = Program(comm, kind, codec=pycoll.TopK(0.1), **options)
        if me < 2:
            program.train(2, 4)
        everybody.barrier()
        program.train(3, 0)
        first, second, new = everybody.allgather(torch.cat(program.optimizer.residuals())).reshape(3, -1)
        assert not torch.equal(first, second) and torch.equal(new, (first + second) / 2)

    run(2, 1, body)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.complex128])
@pytest.mark.parametrize("nonzero", [0, 9, 999])
def test_logged_gradients_keep_their_bits(dtype: torch.dtype, nonzero: int) -> None:
    gradient, copy = torch.zeros(1000, dtype=dtype)[1:], torch.ones(999, dtype=dtype)
    gradient[torch.randperm(999)[:nonzero]] = torch.tensor([-0.0, torch.nan, 3], dtype=dtype).repeat(nonzero // 3)
    packed = step_log.pack(gradient)
    step_log.unpack(packed, copy)
    assert torch.equal(copy.view(torch.uint8), gradient.view(torch.uint8))
    assert packed.nbytes <= min(gradient.nbytes, 2 * nonzero * dtype.itemsize)


def test_a_log_is_given_up_beside_other_hooks() -> None:
    parameter = torch.nn.Parameter(torch.zeros(100))
    parameter.grad, optimizer = torch.ones(100), torch.optim.SGD([parameter], 1.0)
    log = step_log.StepLog(optimizer, 0, 1, most_bytes=500)
    optimizer.register_step_pre_hook(lambda *_: None)
    optimizer.step()
    assert log.step(0) and log.step(1) is None
    optimizer.step()
    with pytest.raises(LookupError, match="discarded"):
        log.step(0)


def test_a_step_waits_for_the_background_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_copy, "start_thread", lambda *_: None)  # as if it never got a core
    before = torch.rand(700_001)
    parameter = torch.nn.Parameter(before.clone())
    parameter.grad, optimizer = torch.ones_like(before), torch.optim.SGD([parameter], 1.0)
    copy = background_copy.BackgroundCopy([parameter], optimizer)
    copy.read(1)
    optimizer.step()
    assert np.concatenate([copy.read(number) for number in range(3)]).tobytes() == before.numpy().tobytes()


@pytest.mark.sweep
@pytest.mark.parametrize("codec", [None, "topk:0.01"])
def test_the_others_wait_for_what_is_different_only(codec: str | None) -> None:
    """A newcomer takes the steps by itself that were taken while it fetched the state, and comes to the same bits."""

    def body(comm: pycoll.Communicator, me: int, everybody: pycoll.Communicator) -> None:
        program = Program(comm, pycoll.DistributedOptimizer, 3000, codec=codec)
        if me < 2:
            program.train(2, 3)  # an optimizer has no state before its first step
        everybody.barrier()
        program.train(3)
        stats = program.handover.stats()
        if me == 2:
            assert stats["steps_taken"] > 0 and stats["fetched_bytes"] > 3 * 4 * 20 * 3000, stats
            assert stats["different_bytes"] <= 1 << 20, stats  # the piece with the statistics
        assert not stats["serving"]
        print(program.state())

    assert len(set(run(2, 1, body, "tcp"))) == 1


@pytest.mark.slow
def test_a_member_is_lost_while_the_others_divide_their_log() -> None:
    """They have divided it by three, so two of them must not offer it."""
    flags, looks = Flags(), np.frombuffer(mmap.mmap(-1, 32), np.int64)

    def body(comm: pycoll.Communicator, me: int, everybody: pycoll.Communicator) -> None:
        def learn_a_logged_step(addresses: list[str]) -> None:
            before = looks[1]  # Members that train on have withdrawn their offer, and learn() raises.
            until(lambda: (flags.is_set(1) and flags.is_set(2)) or looks[1] > before + 2)
            learn(addresses)
            flags.set(3)

        def serve_until_learnt(step: int) -> Any:
            looks[me] += 1
            if program.handover.stats()["serving"]:  # A step has been logged since the last look.
                flags.set(me)
                flags.wait(3)
            return look(step)

        program = Program(comm, pycoll.DistributedOptimizer, 1000)
        image, learn, look = program.handover._image, program.handover._fetch_state, program.handover._poll
        program.handover._image = lambda *given: os.kill(os.getpid(), signal.SIGKILL) if me == 0 else image(*given)
        program.handover._fetch_state, program.handover._poll = learn_a_logged_step, serve_until_learnt
        everybody.barrier()
        program.train(3, 5, 0)
        assert me != 3 or program.handover.stats()["steps_taken"] > 0
        print(program.state())

    assert len(set(run(3, 1, body, lost=frozenset({0})))) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_ranks_are_lost_meanwhile(seed: int) -> None:
    """A member, or one who is about to be, at any moment: the others go on, and those who are there have the same."""
    victim = seed % 4

    def body(comm: pycoll.Communicator, me: int, everybody: pycoll.Communicator) -> None:
        program = Program(comm, pycoll.DistributedOptimizer, 1000)
        everybody.barrier()
        if me == victim:
            die_within(0.15, seed)
        program.train(3, 30, victim)
        if me == victim:
            time.sleep(NEVER)
        print(program.state())

    left = run(3, 1, body, "tcp" if seed < 4 else "shm", frozenset({victim}))
    assert len(set(left)) == 1, left


def test_a_loss_that_only_some_see_in_grow() -> None:
    """Rank 2 dies at the end of the look at step 2. Rank 1 goes on; rank 0 does not, as if it had not been heard."""
    confirmed = Flags()

    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        going = pycoll.ContinuingCommunicator(comm)
        batches = pycoll.data.Batches(60, 6, going)
        grow = pycoll.Handover(data=batches, comm=going).grow

        def interrupted(ranks: pycoll.Communicator) -> None:
            recovery.confirm = confirm
            confirm(ranks)
            confirmed.set(me)
            if me == 1:
                return
            confirmed.wait(0, 1)
            if me == 2:
                os.kill(os.getpid(), signal.SIGKILL)
            raise pycoll.PeerFailed("rank 2")

        counted = np.zeros(60)
        for step, mine in enumerate(batches, 1):
            counted += going.allreduce(np.bincount(mine, minlength=60))
            if step == 2:
                recovery.confirm = interrupted
            grow(step)
        assert going.members == [0, 1] and (counted == 1).all(), counted

    run(3, 0, body, lost=frozenset({2}))


def test_each_sample_counts_once() -> None:
    """Of each epoch, whoever comes and goes in it: a parameter counts how often each was learnt from."""

    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        going = pycoll.ContinuingCommunicator(comm)
        model = torch.nn.ParameterList([torch.zeros(60)])
        optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(model, 1.0), comm=going, on_failure="continue")
        batches = pycoll.data.Batches(60, 6, going)
        grow = pycoll.Handover(model, optimizer, batches, going).grow
        step = grow(0)
        while batches.epoch < 6 or going.members != [0, 2, 3]:
            for mine in batches:
                if (me, step) == (1, 17):
                    threading.Timer(0.001, os.kill, (os.getpid(), signal.SIGKILL)).start()
                count_samples(model[0], optimizer, mine)
                step = grow(step + 1)
        assert (model[0] == -batches.epoch).all(), (batches.epoch, model[0])

    run(3, 1, body, lost=frozenset({1}))


def test_what_does_not_fit() -> None:
    """A newcomer with another model is told so, and the others go on."""

    def body(comm: pycoll.Communicator, me: int, everybody: pycoll.Communicator) -> None:
        program = Program(comm, pycoll.DistributedOptimizer, 30 if me == 2 else 20)
        if me == 2:
            with pytest.raises(RuntimeError, match=r"size mismatch for 0\.weight"):
                program.train(3)
            program.comm.close()
        else:
            program.train(2, 50)
        everybody.barrier()

    run(2, 1, body)


def test_the_maximum_of_two_polls_has_what_either_reports() -> None:
    for own, other in itertools.product(itertools.product([False, True], repeat=4), repeat=2):
        most = np.maximum(JoinPoll(3, 3, *own).encode(), JoinPoll(5, 5, *other).encode())
        asking, is_stale, waiting, fetching = np.logical_or(own, other).tolist()
        assert most.nbytes == 32
        assert JoinPoll.decode(most) == (3, 5, asking, is_stale and not asking, waiting, fetching and not waiting)


def test_which_objects_of_a_program_move_at_a_join_and_at_a_loss() -> None:
    class Moving(torch.nn.Module):
        sizes: tuple[int, ...] = ()

        def move(self, comm: pycoll.Communicator) -> None:
            self.sizes += (comm.size,)

    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        data, keyword, listed = Moving(), Moving(), Moving()
        taking = pycoll.Handover(data=data, comm=comm, followers=[listed], keyword=keyword)
        step = taking.grow(0)
        while not listed.sizes:
            step = taking.grow(step + 1)
        if me == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        taking.grow(step + 1)
        assert data.sizes == listed.sizes == (3, 2) and keyword.sizes == (3,)

    run(2, 1, body, lost=frozenset({1}))


def test_ranks_at_different_steps() -> None:
    def body(comm: pycoll.Communicator) -> None:
        with pytest.raises(pycoll.MismatchError, match="ranks are at steps 3 to 4, wanted the same on all"):
            pycoll.Handover(comm=comm).grow(3 + comm.rank)

    run_group(2, body)


def test_wrong_arguments() -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
    with pytest.raises(pycoll.InvalidArgument, match='the optimizer has on_failure="raise", wanted "continue"'):
        pycoll.Handover(model, optimizer)
    with pytest.raises(pycoll.InvalidArgument, match="schedule is of type int, wanted something with state_dict"):
        pycoll.Handover(model, schedule=3)
    with pytest.raises(pycoll.InvalidArgument, match="step is -1, wanted a whole number of at least 0"):
        pycoll.Handover(model).grow(-1)
    with pytest.raises(pycoll.InvalidArgument, match='wanted an optimizer with on_failure="continue"'):
        optimizer.move(pycoll.init())


def test_a_rank_that_was_left_out_trains_again() -> None:
    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        pid = comm.broadcast_object(os.getpid(), root=1)
        program = Program(comm, pycoll.DistributedOptimizer, codec=pycoll.TopK(0.1))
        program.train(3, 3)
        if me != 1:
            program.train(2, 0, lost=1)
        if me == 0:
            resume(pid)
        if me == 1:
            stop()
            with pytest.raises(pycoll.PartitionLost):
                program.train(3, lost=1)
            with pytest.raises(pycoll.InvalidArgument, match="got wait=True, wanted wait=False"):
                program.comm.rejoin()
            alone = program.comm.rejoin(wait=False)
            with pytest.raises(
                pycoll.InvalidArgument, match=r"Handover.grow: the Handover was created before comm.rejoin\(\)"
            ):
                program.handover.grow(0)
            with pytest.raises(pycoll.InvalidArgument, match="the optimizer was created before"):
                pycoll.Handover(program.model, program.optimizer, comm=alone)
            program = Program(alone.current, pycoll.DistributedOptimizer, codec="topk:0.1")
        program.train(3, lost=1)
        print(program.state())

    assert len({output.splitlines()[-1] for output in run(3, 0, body, "tcp", heartbeat=0.25)}) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [pycoll.DistributedOptimizer, pycoll.ShardedOptimizer])
def test_a_slowness_watch_takes_newcomers_in(kind: Any) -> None:
    def body(comm: pycoll.Communicator, me: int, everybody: pycoll.Communicator) -> None:
        program = Program(comm, kind, 20)
        watch = pycoll.SlownessWatch(program.optimizer, program.comm, window=7)
        if me < 2:
            program.train(2, 3)  # their windows are out of step with the newcomer's
        everybody.barrier()
        program.train(3, 30)
        assert watch._members == [0, 1, 2] and program.optimizer._comm.generation == 0
        assert len(set(program.comm.allgather_object(len(watch._busy)))) == 1

    run(2, 1, body)
