"""Data that arrive are progress and a sign of life, and nothing else keeps a hung call waiting."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from support.launch import available
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE, Flags

import pycoll

pytestmark = [
    pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made"),
    pytest.mark.usefixtures("uncompressed"),
]
RATE, BYTES_A_SECOND = "8mbit", 1_000_000
TIMEOUT = 2.0


@pytest.fixture(autouse=True)
def without_probe(monkeypatch):
    monkeypatch.setenv("PYCOLL_LINK", "8Mbit/s,0ms")


def lasting(timeouts):
    """An array that takes so many timeouts over the slow link."""
    return np.ones(int(timeouts * TIMEOUT * BYTES_A_SECOND), np.uint8)


def said_by(places, body, on_failure="raise"):
    """What the ranks print. Only the way from host 1 to host 0 is slow."""

    def run(_):
        with pycoll.init(DEADLINE, "tcp", on_failure=on_failure) as comm:
            comm.barrier()
            comm.timeout = TIMEOUT
            try:
                body(comm)
                print("done")
            except pycoll.Error as error:
                print(f"{type(error).__name__}: {error}")

    with Hosts(max(places) + 1, "1gbit") as hosts:
        hosts.slow_way(1, 0, RATE)
        with Forks(hosts, places, run) as ranks:
            ends = ranks.wait(DEADLINE)
    assert all(end.returncode == 0 for end in ends), ends
    return [end.stdout.strip() for end in ends]


def gather_then_barrier(comm):
    """Host 2 ends the gather at once, and waits in the barrier for ranks that have not begun it."""
    comm.gather(lasting(2), root=0)
    comm.barrier()


def queued_calls(comm):
    works = [comm.broadcast(lasting(2), root=2, wait=False), comm.allreduce(np.ones(3), wait=False)]
    assert works[1].result()[0] == comm.size


def messages(comm):
    """The second receive waits behind the first message, which nobody waits for. The others wait for both."""
    arrays = [lasting(2), np.ones(1)]
    if comm.rank == 2:
        for tag, x in enumerate(arrays):
            comm.send(x, 0, tag=tag)
    if comm.rank == 0:
        [comm.recv(x, 2, tag=tag, wait=False) for tag, x in enumerate(arrays)][-1].wait()
    comm.barrier()


def relayed_message(comm):
    """Rank 3 waits for rank 0, which is receiving from a third."""
    x = lasting(2)
    if comm.rank == 2:
        comm.send(x, 0)
    if comm.rank == 0:
        comm.send(comm.recv(x, 2), 3)
    if comm.rank == 3:
        comm.recv(x, 0)
    comm.barrier(timeout=DEADLINE)


def message_after_gather(comm):
    comm.gather(lasting(2), root=0)
    if comm.rank in (0, 3):
        comm.sendrecv(np.ones(1), 3 - comm.rank, np.ones(1), 3 - comm.rank)
    comm.barrier(timeout=DEADLINE)


@pytest.mark.sweep
@pytest.mark.parametrize("body", [gather_then_barrier, queued_calls, messages, relayed_message, message_after_gather])
def test_a_transfer_outlasts_its_timeout_on_all_ranks(body):
    assert said_by((0, 0, 1, 2), body) == ["done"] * 4


@pytest.mark.slow
def test_a_transfer_in_clear_does_so_in_a_job_that_continues(monkeypatch):
    monkeypatch.setenv("PYCOLL_SECURE", "0")
    assert said_by((0, 1, 2), lambda comm: comm.allreduce(lasting(2)), "continue") == ["done"] * 3


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.skipif(not available("mpi"), reason="no mpirun here")
def test_a_transfer_over_mpi_does_so():
    program = f"""import numpy, pycoll
comm = pycoll.init({DEADLINE}, "mpi")
comm.barrier()
comm.gather(numpy.ones({len(lasting(2))}, numpy.uint8), root=0, timeout={TIMEOUT})
comm.barrier(timeout={TIMEOUT})"""
    with Hosts(3, "1gbit") as hosts:
        hosts.slow_way(1, 0, RATE)
        result = hosts.run(hosts.ranks(Path(sys.prefix), 1, [sys.executable, "-c", program]), DEADLINE)
    assert result.returncode == 0, result.stderr


@pytest.mark.sweep
@pytest.mark.parametrize("call", ["barrier", "recv"])
def test_other_messages_do_not_keep_a_call_waiting_for_a_rank_that_never_makes_it(call):
    def body(comm):
        x, end = lasting(0.02), time.monotonic() + DEADLINE / 2
        while comm.rank == 1 and time.monotonic() < end:
            comm.send(x, 0, tag=1, timeout=DEADLINE)
            time.sleep(0.02)
        if comm.rank == 0:
            _pending = [comm.recv(x.copy(), 1, tag=1, wait=False) for _ in range(1000 * (call == "barrier"))]
            comm.barrier() if call == "barrier" else comm.recv(x, 1, tag=2)

    said = said_by((0, 1), body)[0]
    assert said.startswith("Timeout") and "waiting for rank 1; rank 1 last called send" in said, said
    assert "still transferring other data" in said


@pytest.mark.slow
def test_the_data_of_others_do_not_keep_a_call_waiting_for_a_rank_that_never_makes_it():
    """Rank 1 is late too, and its first segments are still on their way at the deadline."""
    raised = Flags()

    def body(comm):
        if comm.rank == 2:
            return raised.wait(0)
        time.sleep(0.9 * TIMEOUT * comm.rank)
        try:
            comm.allreduce(lasting(4), timeout=TIMEOUT if comm.rank == 0 else DEADLINE)
        finally:
            raised.set(0)

    assert "rank 0 exceeded its timeout waiting for rank 2;" in said_by((0, 1, 2), body)[0]


@pytest.mark.slow
def test_a_rank_that_stops_in_a_transfer_is_named():
    pids = np.zeros(2, np.int64)

    def body(comm):
        pids[comm.rank] = os.getpid()
        comm.allreduce(pids)
        work = comm.broadcast(lasting(20), root=1, wait=False)
        if comm.rank == 0:
            time.sleep(1.5 * TIMEOUT)
            assert not work.done()
            os.kill(pids[1], signal.SIGSTOP)
        try:
            work.wait()
        finally:
            os.kill(pids[1], signal.SIGCONT)

    said = said_by((0, 1), body)[0]
    assert said.startswith("PeerFailed") and "rank 1 on host" in said and "has not answered" in said, said


@pytest.mark.slow
def test_a_queue_of_the_jobs_own_data_loses_no_rank():
    """The queue is before host 0, and holds up the heartbeats of hosts that exchange no data with it too."""

    def body(_):
        with pycoll.init(DEADLINE, "tcp", on_failure="continue") as comm:
            for _ in range(2):
                comm.broadcast(np.ones(3_000_000, np.uint8), root=1)
            print(comm.members)

    with Hosts(4) as hosts:
        shape = "qdisc add dev port0-0 root tbf rate 4mbit burst 3kb latency 5s"
        subprocess.run(["tc", "-n", f"{hosts.group}-switch", *shape.split()], check=True, timeout=30)
        for name in hosts.names:
            subprocess.run(["ip", "-n", name, "link", "set", "eth0", "gso_max_segs", "1"], check=True, timeout=30)
        hosts.force_congestion("reno")
        with Forks(hosts, range(4), body) as ranks:
            ends = ranks.wait(DEADLINE)
    assert [end.stdout.strip() for end in ends] == ["[0, 1, 2, 3]"] * 4, ends
