"""Blocking calls whose peer comes only once a signal handler has used the group; see test_interrupts.py."""

import signal

import numpy as np
from numpy.testing import assert_array_equal
from support.cases import RANK, SIZE, Cases, comm, raises, ramp

import pycoll

CASES = Cases()
case = CASES.add


def late(call, last=1):
    """Rank `last` calls when the handlers of all others have run. They run only once their calls are suspended."""
    if last == RANK:
        for peer in set(range(SIZE)) - {last}:
            comm.recv(np.zeros(1), peer, tag=7)
        return call()
    before = signal.signal(signal.SIGALRM, lambda *_: comm.send(np.zeros(1), last, tag=7))
    signal.setitimer(signal.ITIMER_REAL, 0.02)
    try:
        return call()
    finally:
        signal.signal(signal.SIGALRM, before)


def with_counts(count):
    counts = [count + (RANK + peer) % 2 for peer in range(SIZE)]
    return comm.alltoall(ramp(RANK, sum(counts)), send_counts=counts, recv_counts=counts)


def with_feedback(count):
    feedback = pycoll.Feedback(x := ramp(RANK, count, np.float32) / 7)
    comm.allreduce(x, codec=pycoll.TopK(0.1), feedback=feedback)
    return np.concatenate([x, feedback.residual])


@case
def results_are_those_of_prompt_calls():
    calls = [
        lambda count: comm.allreduce(ramp(RANK, count)),
        lambda count: comm.allreduce(ramp(RANK, count, np.float16), op="premul_sum", factor=0.5),
        lambda count: comm.allreduce(ramp(RANK, count, np.float32), codec="int8", step=1),
        lambda count: np.concatenate(comm.allreduce([ramp(RANK, count), ramp(1, 5)])),
        lambda count: comm.alltoall(ramp(RANK, count * SIZE)),
        with_counts,
        with_feedback,
    ]
    for turn, (call, count) in enumerate((call, count) for call in calls for count in (2, 700, 100_000)):
        assert_array_equal(late(lambda call=call, count=count: call(count), turn % SIZE), call(count))


@case
def a_mismatch_names_the_callers_line():
    text = raises(
        pycoll.MismatchError, "allreduce", lambda: late(lambda: comm.allreduce(np.ones(9 + 90 * (RANK == 1))))
    )
    assert text.count("late_peers.py") == 2, text
    assert (comm.allreduce(np.ones(700)) == SIZE).all()


@case
def messages_arrive():
    def scatter():
        if RANK != 1:
            assert comm.recv(np.zeros(1), 1) == RANK
        for peer in set(range(SIZE)) - {1} if RANK == 1 else ():
            comm.send(np.full(1, float(peer)), peer)

    late(scatter)
