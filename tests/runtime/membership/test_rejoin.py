"""Lost ranks find their way back without PYCOLL_JOIN: by the members they knew, or by the rendezvous address."""

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from support.launch import run_group
from support.stops import resume, stop
from support.waiting import Flags, is_stopped, until

import pycoll
from pycoll.runtime.bootstrap.redirect import Directions, UnderWay, program
from pycoll.runtime.bootstrap.tcp_rendezvous import TcpRendezvous
from pycoll.runtime.control.dial import dial
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.job import Job, job_at
from pycoll.runtime.environment.settings import Settings
from pycoll.runtime.membership import former_members, join_client
from pycoll.runtime.membership.directory import Directory
from pycoll.runtime.membership.join_server import Invitation, JoinServer
from pycoll.runtime.membership.redirect_server import RedirectServer
from pycoll.runtime.monitor.journal import journal
from pycoll.runtime.security.key import Key

WORKER = Path(__file__).parents[2] / "workers" / "restarted.py"


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"


@pytest.mark.parametrize(("transport", "victim"), [("shm", 0), ("tcp", 0), ("tcp", 2)])
def test_a_rank_that_was_left_out_comes_back_twice(transport: str, victim: int) -> None:
    def body(world: pycoll.Communicator) -> None:
        pid = world.broadcast_object(os.getpid(), root=victim)
        me, comm = world.rank, pycoll.ContinuingCommunicator(world)
        while 4 not in comm.members:
            try:
                comm.grow()
                if me == victim and comm.size == 3 and 4 not in comm.members:
                    stop()
                if 4 not in comm.members:
                    comm.barrier()
                if me == 1 and comm.size == 2 and is_stopped(pid):
                    resume(pid)
            except pycoll.PartitionLost:
                assert me == victim and comm.rejoin() is comm and pycoll.init() is comm.current
                assert journal().rank == comm.members[comm.rank]
                if 4 not in comm.members:
                    comm.barrier()
        assert comm.members == [*sorted({0, 1, 2} - {victim}), 4]
        assert comm.allreduce(np.array([10**me]))[0] == 111

    run_group(3, body, 60, transport=transport, heartbeat=0.25)


def test_nobody_waits_for_it_in_its_other_communicators() -> None:
    def body(comm: pycoll.Communicator) -> None:
        comm = comm.grow()
        other, first = comm.dup(), comm.rank == 0
        if first:
            with pytest.raises(pycoll.PeerFailed, match="has left the job"):
                other.barrier()
            assert other.shrink().members == [0]
        comm = comm if first else comm.rejoin()
        while comm.members != [0, 2]:
            comm = comm.grow()

    run_group(2, body, 15)


def test_a_rank_that_knows_nobody() -> None:
    def body(comm: pycoll.Communicator) -> None:
        with pytest.raises(pycoll.InvalidArgument, match=r"rejoin: rank \d knows no member's address"):
            comm.rejoin()
        comm.barrier()  # nothing was closed

    run_group(2, body)


def test_nobody_is_left_to_let_it_in() -> None:
    def body(comm: pycoll.Communicator) -> None:
        comm.grow()
        if comm.rank == 1:
            comm.timeout = 0.3
            for _ in range(2):
                with pytest.raises(pycoll.Timeout, match="could not join the job at"):
                    comm.rejoin()

    run_group(2, body)


def test_members_that_do_not_answer_delay_nobody() -> None:
    silent, answering, done = JoinServer(Settings()), JoinServer(Settings()), threading.Event()

    def look() -> None:
        while not done.wait(0.01):
            answering.poll()

    (thread := threading.Thread(target=look)).start()
    try:
        line = dial([silent.address, "127.0.0.1:1", "no port", answering.address], Key(), 20, request="watch")
        with line.socket:
            assert answering.address.endswith(f":{line.socket.getpeername()[1]}")
    finally:
        done.set()
        thread.join()
        silent.close()
        answering.close()


def test_a_member_that_falls_silent_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first one has heard the knock, and is stopped; the other one goes on."""
    monkeypatch.setattr(join_client, "_SILENCE_TIMEOUT", 0.1)
    first, other = JoinServer(Settings()), JoinServer(Settings())
    invitation = Invitation(1, 2, "a:1", [0, 1], 1)
    with ThreadPoolExecutor(1) as thread:
        addresses = [first.address]
        asked = thread.submit(join_client.knock, addresses, Settings(10))
        for join_server in (first, other):
            while not (join_server.waiting or asked.done()):
                join_server.poll()
                time.sleep(0.01)
            addresses.append(other.address)
        other.invite([invitation])
        assert asked.result() == invitation
    first.close()
    other.close()


def test_a_rank_keeps_its_address() -> None:
    """Others who were cut off meanwhile know no other one."""

    def body(comm: pycoll.Communicator) -> None:
        address, first = comm.grow().join_address, comm.rank == 0
        comm = comm if first else comm.rejoin()
        while comm.members != [0, 2]:
            comm = comm.grow()
        assert comm.join_address == address

    run_group(2, body)


@pytest.mark.sweep
@pytest.mark.parametrize(("victims", "joiners"), [("0", 0), ("0,1", 0), ("2", 1), ("0,1,2", 1)])
def test_restarted_ranks_join_by_the_rendezvous_address(victims: str, joiners: int) -> None:
    """As the pods of a Kubernetes Job are restarted: with the variables that they had."""
    job = {"WORLD_SIZE": "3", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_address().rpartition(":")[2]}

    def start(rank: int, **more: str) -> subprocess.Popen[str]:
        line, env = [sys.executable, str(WORKER), victims, str(3 + joiners)], {**os.environ, **job, **more}
        return subprocess.Popen(line, env={**env, "RANK": str(rank)}, stdout=subprocess.PIPE, text=True)

    ranks = [start(rank) for rank in range(3)]
    try:
        assert ranks[0].stdout
        address = ranks[0].stdout.readline().strip()
        ranks += [start(3, PYCOLL_JOIN=address) for _ in range(joiners)]
        for rank in map(int, victims.split(",")):
            ranks[rank].communicate(timeout=30)
            assert ranks[rank].returncode == -signal.SIGKILL
            ranks[rank] = start(rank)
        assert {rank.communicate(timeout=30)[0].split()[-1] for rank in ranks} == {"1" * len(ranks)}
    finally:
        for rank in ranks:
            rank.kill()


@pytest.mark.parametrize("rank", [0, 1])
def test_only_ranks_that_are_missed_follow_directions(rank: int) -> None:
    port = int(free_address().rpartition(":")[2])
    directions = Directions(["a:1", "b:2"], {})
    redirect = RedirectServer(job_at(1 - rank, 2, f"127.0.0.1:{port}"), None, Key("ours", "given"), lambda: directions)

    def is_directed(size: int, secret: str, seconds: float) -> bool:
        with pytest.raises(pycoll.Error) as raised:
            TcpRendezvous(job_at(rank, size, f"127.0.0.1:{port}"), seconds, Key(secret, "given")).allgather(b"")
        return isinstance(raised.value, UnderWay) and raised.value.directions.are_for(rank)

    try:
        assert not is_directed(2, "ours", 1.2)
        directions.vacancies[rank] = "another program"
        assert not is_directed(2, "ours", 1.2)
        directions.vacancies[rank] = program()
        assert not is_directed(3, "ours", 1.2) and not is_directed(2, "theirs", 1.2)
        assert is_directed(2, "ours", 10)
    finally:
        redirect.close()


def test_those_who_joined_call_for_rank_0() -> None:
    """They have the rendezvous address from the first ranks."""
    job, key = job_at(0, 2, free_address()), Key("drawn by the first rank 0", "local")
    first, joined = Directory("a:1", job, key), Directory("b:2", None, key)
    joined.learn({0: first.card(), 1: joined.card()})
    joined.update([1])
    try:
        with pytest.raises(UnderWay) as raised:
            TcpRendezvous(job, 10).allgather(b"")
        assert raised.value.directions == Directions(["b:2"], {0: program(), 1: ""})
    finally:
        joined.close()


def lose(job: Job, key: Key, joined: JoinServer) -> None:
    """A process that is that first rank learns of a member, and is killed."""

    def body(_: pycoll.Communicator) -> None:
        first = Directory("a:1", job, key)
        first.learn({0: first.card(), 1: joined.directory.card()})
        os.kill(os.getpid(), signal.SIGKILL)

    run_group(1, body, killed={0})
    joined.directory.learn({0: Directory("a:1", job, key).card(), 1: joined.directory.card()})


def test_a_restarted_rank_asks_the_members_that_it_knew(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    job, key = job_at(1, 2, free_address()), Key("ours", "given")
    with closing(JoinServer(Settings(key=key))) as joined:
        lose(job, key, joined)
        assert former_members.find(replace(job, rank=0), key, 30) is None
        assert former_members.find(job, key, 0.3) is None  # The loss is not noticed yet.
        joined.directory.update([1])
        assert former_members.find(job, key, 30).addresses == [joined.address]
    assert former_members.find(job, key, 30) is None and not list(tmp_path.rglob("members/*"))


def test_a_later_member_serves_the_address_while_rank_0_is_away() -> None:
    job, key = job_at(1, 2, free_address()), Key("ours", "given")
    with closing(Directory("b:2", None, key)) as joined:
        joined.learn({0: Directory("a:1", job, key).card(), 1: joined.card()})
        joined.update([1])
        for rank in (1, 0):
            with pytest.raises(UnderWay) as raised:
                TcpRendezvous(replace(job, rank=rank), 30, key).allgather(b"")
            assert raised.value.directions.are_for(rank)


def test_ranks_that_were_directed_to_a_job_that_ends_begin_their_own() -> None:
    address, flags = free_address(), Flags()

    def body(comm: pycoll.Communicator) -> None:
        if comm.rank == 2:
            key = Key("ours", "given")
            with closing(JoinServer(Settings(key=key))) as last:
                first = Directory("a:1", job_at(0, 2, address), key)
                last.directory.learn({0: first.card(), 1: last.directory.card()})
                last.directory.update([1])
                until(lambda: last.directory._redirect._listener)
                flags.set(2)
                until(lambda: last.poll() or last.waiting == 2)
            return
        flags.wait(2)
        os.environ["PYCOLL_SECRET"], pycoll.comm.world._world = "ours", None
        with pycoll.init(30, rank=comm.rank, size=2, address=address) as own:
            assert own.allreduce(np.ones(1))[0] == 2

    run_group(3, body)
