"""Asynchronous and refused calls give the results of the same calls in turn, also with a codec that has state."""

import os
import time
import warnings

import numpy as np
import pytest
from support.launch import run_group
from support.waiting import Flags

import pycoll

FACTORED = ["lowrank:1", "powersgd:4"]


def matrices(rank):
    return list(np.random.default_rng(rank).standard_normal((2, 128, 128), np.float32))


@pytest.mark.parametrize("codec", FACTORED)
def test_factored_calls_may_be_waited_for_in_any_order(codec):
    def program(comm, wait):
        x, y = matrices(comm.rank)
        feedback = pycoll.Feedback(x)
        works = [comm.allreduce(x, wait=wait)]
        works += [comm.allreduce(each, codec=codec, feedback=feedback, wait=wait) for each in (x, y)]
        works += [comm.allreduce(y, wait=wait)]
        if not wait:
            assert works[1].done() and works[1].result() is x
            for work in works[:: -1 if comm.rank else 1]:
                work.wait()
        return x, y, feedback.residual.reshape(x.shape)

    def body(comm):
        assert np.array_equal(program(comm, False), program(comm, True))

    pycoll.loopback.run(2, body, timeout=30)


@pytest.mark.parametrize("codec", FACTORED)
@pytest.mark.parametrize("error", [pycoll.InvalidArgument, pycoll.MismatchError])
def test_a_refused_factored_call_changes_nothing(codec, error):
    def body(comm):
        x, y = ([matrices(comm.rank)[0], np.ones(8, np.float32)] for _ in "xy")
        feedback = pycoll.Feedback(x)
        wrong = [x[0].T if error is pycoll.InvalidArgument else x[0].reshape(64, 256), x[1]]
        with pytest.raises(error):
            comm.allreduce(wrong if comm.rank else x, codec=codec, feedback=feedback, wait=False).wait()
        assert not feedback.residual.any()
        comm.allreduce(x, codec=codec, feedback=feedback, step=0)
        comm.allreduce(y, codec=codec, feedback=pycoll.Feedback(y), step=0)
        assert all(map(np.array_equal, x, y, strict=True))

    pycoll.loopback.run(2, body, timeout=30)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_ranks_draw_the_same_elements_after_a_failed_call(transport):
    def body(comm):
        values = np.arange(1, 2001, dtype=np.float32)
        for failures, (odd, codec) in enumerate([(values.repeat(2)[::2], "randomk:0.1"), (values.copy(), None)]):
            first, codec = (odd, codec) if comm.rank == 0 else (values.copy(), "randomk:0.1")
            try:
                failed = comm.allreduce(first, "avg", codec=codec, wait=False)
            except pycoll.InvalidArgument:
                failed = None
            works = [comm.allreduce(values.copy(), "avg", codec="randomk:0.1", wait=False) for _ in range(2)]
            assert failed is None or failed.exception()
            for step, work in enumerate(works, 5 * failures + 1):
                assert np.array_equal(
                    work.result(), comm.allreduce(values.copy(), "avg", codec="randomk:0.1", step=step)
                )

    run_group(2, body, transport=transport)


def test_a_call_waits_for_another_communicators_use_of_its_array():
    begun = Flags()

    def body(comm):
        warnings.simplefilter("ignore", RuntimeWarning)
        other, x, y = comm.dup(), np.ones(8), np.zeros(8)
        if comm.rank == 0:
            work = other.allreduce(x, wait=False)
            begun.set(0)
            comm.send(x, 1)
            work.wait()
        else:
            begun.wait(0)
            time.sleep(0.05)
            other.allreduce(x)
            assert (comm.recv(y, 0) == 2).all()

    run_group(2, body)


@pytest.mark.parametrize("continues", [False, True])
def test_a_fork_cannot_wait_for_an_inherited_call(continues):
    forked = Flags()

    def body(comm):
        comm = pycoll.ContinuingCommunicator(comm.dup()) if continues else comm
        (ended := comm.allreduce(np.ones(4), wait=False)).wait()
        if comm.rank == 1:
            forked.wait(0)
        work = comm.allreduce(np.ones(4), wait=False)
        if comm.rank == 0:
            if not (child := os.fork()):
                code = 1
                try:
                    for use in (work.wait, work.done, work.result, comm.barrier, lambda: comm.barrier(wait=False)):
                        with pytest.raises(pycoll.Error, match="a fork of a rank is not a rank"):
                            use()
                    code = int(ended.result()[0] != 2)
                finally:
                    os._exit(code)
            assert os.waitpid(child, 0)[1] == 0
            forked.set(0)
        assert (work.result() == 2).all()
        comm.close()

    run_group(2, body, transport="tcp")
