"""Messages are served in order of arrival, take bounded memory, and time out only while somebody waits."""

import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from support.launch import run_group
from support.starts import Start, over_ranks
from support.sum_order import regrouped
from support.waiting import NEVER, Flags, until

import pycoll
from pycoll.runtime.environment.settings import Settings

MIB = 1 << 20


@over_ranks(
    Start("fork", 3, "message_flow"),
    Start("tcp", 3, "message_flow").slow(),
    Start("mpi", 3, "message_flow").slow(),
    Start("mpi", 2, "message_flow.a_short_send_needs_no_receiver", "message_flow.drawn_programs_finish"),
)
def test_message_flow(start, case):
    start.check(case)


def run(size, body, **options):
    run_group(size, body, op_timeout=NEVER, **options)


def poll_seldom(work):
    while not work.done():
        time.sleep(0.3)


WAITS = {
    "any source": lambda comm: comm.recv(np.ones(1), None, tag=1, wait=False).wait(),
    "polling": lambda comm: until(comm.recv(np.ones(1), 1, tag=1, wait=False).done),
    "polling seldom": lambda comm: poll_seldom(comm.recv(np.ones(1), 1, tag=1, wait=False)),
    "thread": lambda comm: ThreadPoolExecutor(1).submit(comm.recv, np.ones(1), 1, tag=1).result(),
    "barrier": lambda comm: comm.barrier(),
}


@pytest.mark.parametrize(
    ("size", "transport"),
    [(4, "auto"), pytest.param(2, "tcp", marks=pytest.mark.extended), pytest.param(18, "auto", marks=pytest.mark.slow)],
)
@pytest.mark.parametrize("wait", WAITS)
def test_a_receiver_that_gets_nowhere_buffers_and_says_so_once(wait, size, transport, caplog):
    """It waits first in another group than that of the messages, and then in the same."""

    def body(comm):
        x = np.ones(20 * MIB * (comm.rank < 2), np.uint8)
        for group in (comm.dup(), comm):
            for _ in range(2 * (comm.rank == 1)):
                comm.send(x, 0)
            if comm.rank == 0 or wait == "barrier":
                WAITS[wait](group)
            elif comm.rank == 1:
                group.send(np.ones(1), 0, tag=1)
            for _ in range(2 * (comm.rank == 0)):
                assert comm.recv(np.zeros_like(x), 1).all()
            comm.barrier()
        assert re.findall(r"rank 0 buffers (\d+) MiB", caplog.text) == ["40"] * (comm.rank == 0)

    run(size, body, transport=transport)


def test_a_programs_heartbeats_are_no_progress():
    def body(comm):
        x, ended = np.ones(40 * MIB, np.uint8), np.zeros(1)

        def beat():
            while not (comm.send if comm.rank else comm.recv)(ended.copy(), 1 - comm.rank, tag=2):
                time.sleep(0.002)

        (beating := threading.Thread(target=beat)).start()
        if comm.rank == 1:
            comm.send(x, 0)
            ended[0] = 1
        comm.barrier()
        beating.join()
        if comm.rank == 0:
            comm.recv(x, 1)

    run(2, body)


def test_one_budget_covers_all_senders():
    """The root's posted receive reads whatever comes. Each flag stands for a send of 1 MiB that has returned."""
    sent, posted = [Flags() for _ in range(8)], Flags()

    def body(comm):
        x = np.ones(MIB, np.uint8)
        if comm.rank:
            posted.wait(0)
            for number in range(12):
                comm.send(x, 0)
                sent[comm.rank].set(number)
            comm.send(np.ones(1), 0, tag=1)
        else:
            last = [comm.recv(np.ones(1), None, tag=1, wait=False) for _ in range(7)]
            posted.set(0)
            until(lambda: all(flags.is_set(0) for flags in sent[1:]))
            time.sleep(0.5)
            assert sum(flags.is_set(number) for flags in sent for number in range(12)) <= 32
            for sender in [*range(1, 8)] * 12:
                comm.recv(x, sender)
            for work in last:
                work.wait()
        comm.barrier()

    run(8, body, transport="tcp")


@pytest.mark.parametrize("trains", [False, True])
def test_a_receive_that_is_polled_seldom_times_out_unless_the_rank_communicates(trains):
    def body(world):
        comm = world.dup()
        comm.timeout = 0.5
        work = comm.recv(np.zeros(1), 1, wait=False) if comm.rank == 0 else None
        for _ in range(4 * trains):
            assert not (work and work.done())
            time.sleep(0.4)
            world.barrier()
        if work and not trains:
            poll_seldom(work)
            assert isinstance(work.exception(), pycoll.Timeout)
        world.barrier()

    run(2, body)


def test_ranks_must_have_the_same_budget(tmp_path):
    def body(comm):
        os.environ["PYCOLL_MESSAGE_BUFFER"] = "1GiB" if comm.rank == 2 else "32MiB"
        with pytest.raises(pycoll.MismatchError, match="PYCOLL_MESSAGE_BUFFER differs between rank 2 and rank 0"):
            regrouped(comm, tmp_path)

    run(3, body)


def test_the_budget_is_a_setting(monkeypatch, caplog):
    monkeypatch.setenv("PYCOLL_MESSAGE_BUFFER", "12")
    assert "PYCOLL_MESSAGE_BUFFER is '12', wanted a size" in Settings.from_environment().refusal
    monkeypatch.setenv("PYCOLL_MESSAGE_BUFFER", " 128 MiB")
    monkeypatch.setattr("support.launch.Settings", lambda *_, **__: Settings.from_environment())
    sent = Flags()

    def body(comm):
        x = np.ones(50 * MIB, np.uint8)
        if comm.rank == 1:
            comm.send(x, 0)
            comm.send(np.ones(1), 0, tag=1)
            sent.set(1)
        else:
            last = comm.recv(np.ones(1), 1, tag=1, wait=False)
            sent.wait(1)
            last.wait()
            comm.recv(x, 1)
        assert "buffers" not in caplog.text

    run(2, body)
