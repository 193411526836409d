"""Lost ranks find their way back without PYCOLL_JOIN: by the members they knew, or by the rendezvous address."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
from launch import run_forked
from test_survivors import well

import pycoll
from pycoll.comm.dial import first_to_answer
from pycoll.comm.job import job_at
from pycoll.comm.lobby import Lobby
from pycoll.comm.settings import Settings
from pycoll.comm.signpost import Signpost
from pycoll.comm.tcp_rendezvous import TcpRendezvous, UnderWay
from pycoll.trace.journal import journal

WORKER = Path(__file__).parent / "workers" / "restarted.py"


def stop_for(seconds: float) -> None:
    subprocess.Popen(["sh", "-c", f"sleep {seconds}; kill -CONT {os.getpid()}"])
    os.kill(os.getpid(), signal.SIGSTOP)


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


@pytest.mark.parametrize(("transport", "victim"), [("shm", 0), ("tcp", 0), ("tcp", 2)])
def test_a_rank_that_was_left_out_comes_back_twice(transport: str, victim: int) -> None:
    def body(world: pycoll.Communicator) -> None:
        me, comm = world.rank, pycoll.ContinuingCommunicator(world)
        while 4 not in comm.members:
            try:
                comm.grow()
                if me == victim and comm.size == 3 and 4 not in comm.members:
                    stop_for(1)
                if 4 not in comm.members:
                    comm.barrier()
            except pycoll.PartitionLost:
                assert me == victim and comm.rejoin() is comm and pycoll.init() is comm.current
                assert journal().rank == comm.members[comm.rank]
                if 4 not in comm.members:
                    comm.barrier()
        assert comm.members == [*sorted({0, 1, 2} - {victim}), 4]
        assert comm.allreduce(np.array([10**me]))[0] == 111

    well(run_forked(3, body, 40, transport=transport), set())


def test_a_rank_that_knows_nobody() -> None:
    def body(comm: pycoll.Communicator) -> None:
        with pytest.raises(pycoll.InvalidArgument, match=r"rejoin: rank \d knows no member's address"):
            comm.rejoin()
        comm.barrier()  # nothing was closed

    well(run_forked(2, body), set())


def test_nobody_is_left_to_let_it_in() -> None:
    def body(comm: pycoll.Communicator) -> None:
        comm.grow()
        if comm.rank == 1:
            comm.timeout = 0.3
            for _ in range(2):
                with pytest.raises(pycoll.Timeout, match="was not let in at"):
                    comm.rejoin()

    well(run_forked(2, body), set())


def test_members_that_do_not_answer_delay_nobody() -> None:
    silent, answering, done = Lobby(Settings()), Lobby(Settings()), threading.Event()

    def look() -> None:
        while not done.wait(0.01):
            answering.look()

    (thread := threading.Thread(target=look)).start()
    try:
        line = first_to_answer([silent.address, "127.0.0.1:1", "no port", answering.address], "", 20)
        with line.socket:
            assert answering.address.endswith(f":{line.socket.getpeername()[1]}")
    finally:
        done.set()
        thread.join()
        silent.close()
        answering.close()


@pytest.mark.parametrize("victims", ["0", "2", "0,1"])
def test_restarted_ranks_join_by_the_rendezvous_address(victims: str) -> None:
    """As the pods of a Kubernetes Job are restarted: with the variables that they had."""
    port = free_address().rpartition(":")[2]

    def start(rank: int) -> subprocess.Popen[str]:
        job = {"RANK": str(rank), "WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
        line = [sys.executable, str(WORKER), victims]
        return subprocess.Popen(line, env={**os.environ, **job}, stdout=subprocess.PIPE, text=True)

    ranks = [start(rank) for rank in range(3)]
    try:
        for rank in map(int, victims.split(",")):
            ranks[rank].communicate(timeout=30)
            assert ranks[rank].returncode == -signal.SIGKILL
            ranks[rank] = start(rank)
        assert [rank.communicate(timeout=30)[0] for rank in ranks] == ["111\n"] * 3
    finally:
        for rank in ranks:
            rank.kill()


@pytest.mark.parametrize("rank", [0, 1])
def test_only_ranks_of_the_job_get_directions(rank: int) -> None:
    address = free_address()
    signpost = Signpost(job_at(1 - rank, 2, address), "ours", lambda: ["a:1", "b:2"])
    try:
        for size, secret in ((3, "ours"), (2, "theirs")):
            with pytest.raises(pycoll.Error) as raised:
                TcpRendezvous(job_at(rank, size, address), 1.2, secret).allgather(b"")
            assert raised.type is not UnderWay
            del raised  # and with it the rendezvous, which has the port
        with pytest.raises(UnderWay) as raised:
            TcpRendezvous(job_at(rank, 2, address), 10, "ours").allgather(b"")
        assert raised.value.lobbies == ("a:1", "b:2")
    finally:
        signpost.close()
