"""Operations under way say what they are, and warn of what is done to them by mistake."""

import re
import warnings

import numpy as np
import pytest
from support.launch import run_group


def with_a_late_peer(early, late):
    """Rank 1 does late(comm) only when rank 0, in early(comm, release), has called release()."""

    def body(comm):
        warnings.simplefilter("error", RuntimeWarning)
        other = comm.dup()
        if comm.rank == 0:
            early(comm, other.barrier)
        else:
            other.barrier()
            late(comm)

    run_group(2, body)


def test_repr():
    def early(comm, release):
        work = comm.allreduce([np.ones(3), np.ones(5)], wait=False)
        wanted = r"<pycoll.Work allreduce f64\[8\] sum at test_work.py:\d+: under way, started [\d.]+ s ago>"
        assert re.fullmatch(wanted, repr(work)), work
        release()
        work.wait()
        assert ": done, " in repr(work)
        wrong = comm.allreduce(np.ones(1), wait=False)
        assert wrong.exception() and ": failed, " in repr(wrong)

    with_a_late_peer(early, lambda comm: (comm.allreduce(np.ones(8)), comm.barrier(wait=False).exception()))


def test_dropped():
    def early(comm, release):
        x = np.ones(8)
        with pytest.warns(RuntimeWarning, match=r"the Work of allreduce f64\[8\] sum at test_work.py:\d+ was dropped"):
            comm.allreduce(x, wait=False)
        release()
        comm.barrier()
        assert (x == 2).all()

    with_a_late_peer(early, lambda comm: (comm.allreduce(np.ones(8)), comm.barrier()))


def test_used_twice():
    def early(comm, release):
        x, y = np.ones(8), np.ones(4)
        works = [comm.allreduce(y, out=half, wait=False) for half in (x[:4], x[4:])]  # both may read y
        for wrong in (lambda: comm.allreduce(x[3:5]), lambda: comm.allreduce(y, "max"), lambda: comm.send(x, 1)):
            with pytest.raises(RuntimeWarning, match=r"still used by allreduce f64\[4\] sum at test_work.py"):
                wrong()
        release()
        works[1].wait()
        assert (comm.allreduce(x[:4]) == 3).all()

    with_a_late_peer(early, lambda comm: [comm.allreduce(np.ones(4)) for _ in range(3)])


def test_the_root_of_a_broadcast_only_reads():
    def early(comm, release):
        x = np.ones(4)
        works = [comm.broadcast(x, wait=False) for _ in range(2)]
        release()
        works[1].wait()

    with_a_late_peer(early, lambda comm: [comm.broadcast(np.ones(4)) for _ in range(2)])
