"""What launchers say in the environment, and ranks that meet at rank 0."""

import socket
import struct
import threading

import pytest

from pycoll.errors import InvalidArgument, Timeout, TransportError
from pycoll.runtime.bootstrap.tcp_rendezvous import TcpRendezvous
from pycoll.runtime.control.sockets import free_port
from pycoll.runtime.environment.job import Job, find_job, first_host, job_at
from pycoll.runtime.security.key import Key

TORCHRUN = {"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "a", "MASTER_PORT": "5"}


@pytest.mark.parametrize(
    ("env", "place"),
    [
        (TORCHRUN, (1, 4, "a", 5)),
        ({"RANK": "1", "WORLD_SIZE": "4"}, None),
        ({"PET_NNODES": "2", "PET_NODE_RANK": "1", "PET_MASTER_ADDR": "m", "PET_MASTER_PORT": "7"}, (1, 2, "m", 7)),
        ({"JOB_COMPLETION_INDEX": "3", "WORLD_SIZE": "4", "MASTER_ADDR": "d-0.d"}, (3, 4, "d-0.d", 29500)),
        ({"JOB_COMPLETION_INDEX": "3"}, None),
        (
            {
                "SLURM_PROCID": "5",
                "SLURM_STEP_NUM_TASKS": "8",
                "SLURM_STEP_NODELIST": "n[07-09],x",
                "SLURM_JOB_ID": "10",
            },
            (5, 8, "n07", 12640),
        ),
        ({"SLURM_PROCID": "0", "SLURM_NTASKS": "8", "SLURM_JOB_NODELIST": "n1"}, None),  # the batch script itself
        ({}, None),
    ],
)
def test_launchers(env, place):
    job = find_job(env)
    assert (job and (job.rank, job.size, job.host, job.port)) == place


@pytest.mark.parametrize(
    ("env", "words"),
    [
        (TORCHRUN | {"RANK": "x"}, "RANK is 'x', wanted a whole number"),
        (TORCHRUN | {"RANK": "4"}, "says that this is rank 4 of 4"),
        (TORCHRUN | {"LOCAL_WORLD_SIZE": "8"}, "WORLD_SIZE and RANK seem to count nodes"),
        ({"PET_NNODES": "2", "PET_NODE_RANK": "1", "PET_MASTER_ADDR": "m", "PET_NPROC_PER_NODE": "2"}, "by torchrun"),
    ],
)
def test_variables_that_cannot_be(env, words):
    with pytest.raises(InvalidArgument, match=words):
        find_job(env)


def test_by_hand():
    assert job_at(1, 2, "node7:80") == Job(1, 2, "node7", 80, "the arguments")
    assert job_at(1, 2, "[::1]:80").host == "::1" and job_at(0, 2, "node7").port == 29500
    with pytest.raises(InvalidArgument, match='wanted "host:port"'):
        job_at(0, 2, "node7:http")


def test_first_host():
    assert [first_host(each) for each in ("a", "a,b", "a[3,5-7]b[01-02],c", "r1-n[0012-0014]")] == [
        *("a", "a", "a3b01", "r1-n0012"),
    ]


def gather(jobs, timeout=10, secrets=None):
    """What each rank's thread got in two rounds, or raised."""
    outcomes = [None] * len(jobs)

    def be(i):
        try:
            meeting = TcpRendezvous(jobs[i], timeout, Key(secrets[i], "given") if secrets else None)
            outcomes[i] = [meeting.allgather(bytes([i]) * i), meeting.allgather(b"x")]
        except Exception as error:
            outcomes[i] = error

    threads = [threading.Thread(target=be, args=(i,)) for i in range(len(jobs))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return outcomes


@pytest.fixture
def port():
    return free_port()


def test_ranks_meet(port):
    wanted = [[bytes([i]) * i for i in range(9)], [b"x"] * 9]
    assert gather([Job(rank, 9, "localhost", port, "") for rank in range(9)]) == [wanted] * 9


def test_ranks_may_spell_the_address_differently(port):
    assert gather([Job(0, 2, "0.0.0.0", port, ""), Job(1, 2, "127.0.0.1", port, "")])[1] == [[b"", b"\1"], [b"x"] * 2]


def test_two_with_one_rank(port):
    first, *others = gather([Job(rank, 3, "localhost", port, "RANK") for rank in (0, 1, 1)])
    assert isinstance(first, TransportError) and "RANK must count processes, not nodes" in str(first)
    assert {str(each) for each in others} == {str(first)}


def test_a_rank_that_ends_while_others_come(port):
    def leave():
        one = TcpRendezvous(Job(1, 3, "localhost", port, ""), 20)
        one._connections[0].request("gather", b"here", 5)  # and its connection ends with it

    leaving = threading.Thread(target=leave)
    leaving.start()
    (error,) = gather([Job(0, 3, "localhost", port, "")], 20)
    leaving.join()
    assert isinstance(error, TransportError) and "rank 1 exited before all ranks had arrived" in str(error)


def test_two_sizes(port):
    outcomes = gather([Job(0, 2, "localhost", port, ""), Job(1, 3, "localhost", port, "")])
    assert ["has world size 3, but rank 0 has 2" in str(each) for each in outcomes] == [True, True]


def test_who_does_not_know_the_secret(port):
    first, second = gather([Job(rank, 2, "localhost", port, "") for rank in (0, 1)], 1, ["one", "two"])
    assert isinstance(first, Timeout) and isinstance(second, TransportError)


def test_strangers_do_not_matter(port):
    """Who says something else, or nothing, or goes in the middle of it."""
    done = threading.Event()

    def call():
        kept = []
        while not done.wait(0.01):
            for said in (b"GET / HTTP/1.1\r\n\r\n" * 4, b"", struct.pack("!6sH", b"pycoll", 1)):
                try:
                    kept.append(socket.create_connection(("127.0.0.1", port), 1))
                    kept[-1].sendall(said)
                except OSError:
                    continue

    stranger = threading.Thread(target=call)
    stranger.start()
    outcomes = gather([Job(rank, 3, "localhost", port, "") for rank in range(3)])
    done.set()
    stranger.join()
    assert outcomes == [[[b"", b"\1", b"\2\2"], [b"x"] * 3]] * 3
