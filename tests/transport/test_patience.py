"""Who is waited for and who is blamed, where ranks pause, differ in their settings, or exit before their peers."""

import gc
import logging
import os
import signal
import time

import numpy as np
import pytest
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE, NEVER, Flags, until

import pycoll
from pycoll.comm import world
from pycoll.comm.lifetime import close_all

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made")
TEST = 9  # The test's own flag, beside those of the ranks.


def test_a_patient_rank_gives_signs_of_life_as_often_as_others_need():
    def body(rank):
        if rank == 2:
            os.environ["PYCOLL_HEARTBEAT"] = "3000"
        with pycoll.init(DEADLINE, on_failure="continue") as comm:
            comm.barrier()
            time.sleep(3 if rank == 2 else 0)
            assert comm.allreduce(np.ones(1))[0] == 3

    with Hosts(3) as hosts, Forks(hosts, range(3), body) as ranks:
        ends = ranks.wait(DEADLINE)
    assert all(end.returncode == 0 for end in ends), ends


def test_a_short_silence_is_not_blamed_for_a_timeout():
    flags = Flags()

    def body(rank):
        comm = pycoll.init(DEADLINE)
        comm.barrier()
        if rank == 1:
            flags.wait(0)
            os.kill(os.getpid(), signal.SIGSTOP)
        flags.set(0)
        until(lambda: comm.metrics()["silent_ranks"])
        with pytest.raises(pycoll.Error) as raised:
            comm.barrier(timeout=0.05)
        # A busy machine may have made a long silence of it.
        assert raised.type is pycoll.Timeout or float(str(raised.value).split("answered for ")[1].split()[0]) >= 1

    with Hosts(2) as hosts, Forks(hosts, range(2), body) as ranks:
        until(lambda: ranks.running() == 1)
        end = ranks.wait(0)[0]
    assert end.returncode == 0, end


@pytest.mark.parametrize("end", ["dropped", "exit"])
def test_a_rank_says_why_its_end_waits_and_can_be_interrupted(end):
    flags = Flags()

    def body(rank):
        signal.signal(signal.SIGINT, signal.default_int_handler)
        logging.getLogger("pycoll").addHandler(logging.StreamHandler())
        comm = pycoll.init(NEVER)
        comm.sendrecv(np.ones(1), 1 - rank, np.empty(1), 1 - rank)
        flags.set(rank)
        flags.wait(TEST)
        time.sleep(NEVER if rank else 0)
        comm.send(np.ones(1), 1)
        if end == "exit":
            with pytest.raises(KeyboardInterrupt):
                close_all(None)
        else:
            comm.close()
            comm = world._world = None
            gc.collect()

    with Hosts(2) as hosts, Forks(hosts, range(2), body) as ranks:
        flags.wait(0, 1)
        with hosts.cut_off([1]):
            flags.set(TEST)
            until(lambda: "has not yet received" in ranks.wait(0)[0].stderr or ranks.running() < 2)
            os.kill(ranks.pids[0], signal.SIGINT)
            until(lambda: ranks.running() == 1)
        first = ranks.wait(0)[0]
    assert first.returncode == 0 and first.stderr.count("because rank 1 has not yet received") == 1, first.stderr
