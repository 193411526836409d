"""A rank that has made its last call and ends does not make its peers fail; bench/run.py last_calls tries thousands."""

import sys
import time
from pathlib import Path

import numpy as np
import pytest
from support.launch import command_for, mpi_kind, run_command, run_group
from support.namespaces import Forks, Hosts, missing
from support.waiting import DEADLINE

import pycoll
from pycoll.comm import lifetime

pytestmark = [
    pytest.mark.skipif(bool(missing()), reason=missing() or "hosts can be made"),
    pytest.mark.usefixtures("uncompressed"),
]
BENCH = Path(__file__).parents[2] / "bench" / "run.py"
LAST_SEND = Path(__file__).with_name("last_send.py")


def barrier(comm):
    comm.barrier()


def gather(comm):
    gathered = comm.gather(np.full(25_000, comm.rank))
    assert comm.rank != 0 or np.array_equal(gathered.ravel(), np.arange(3).repeat(25_000))


def send(comm):
    if comm.rank == 1:
        comm.send(np.arange(25_000), 0)
    elif comm.rank == 0:
        assert np.array_equal(comm.recv(np.full(25_000, -1), 1), np.arange(25_000))


@pytest.mark.parametrize(
    ("call", "places", "rate"),
    [(send, (0, 0, 1), "20mbit"), (gather, (0, 0, 1), "20mbit"), (barrier, (0, 0, 0), "500kbit")],
)
def test_a_farewell_in_shared_memory_does_not_overtake_a_slow_loopback(call, places, rate):
    def body(_):
        with pycoll.init(DEADLINE, "tcp") as comm:
            call(comm)

    with Hosts(2) as hosts:
        hosts.slow_loopback(0, rate)
        with Forks(hosts, places, body) as ranks:
            ends = ranks.wait(2 * DEADLINE)
    assert all(end.returncode == 0 for end in ends), ends


@pytest.mark.slow
@pytest.mark.parametrize("end", ["exit", "multiprocessing"])
def test_each_call_as_the_last_without_a_close(end):
    one_of_each = ["--jobs", "11", "--setups", "mixed", "--ends", end, "--networks", "calm"]
    command = [sys.executable, BENCH, "last_calls", *one_of_each, "--waits", "only the root waits", "--mpi-jobs", "0"]
    done = run_command(command, 300)
    assert done.returncode == 0 and "0 of 11 jobs failed" in done.stdout, done


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.skipif(mpi_kind() != "openmpi", reason="the options are Open MPI's")
def test_a_farewell_in_shared_memory_does_not_overtake_mpi():
    over_loopback = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "tcp,self", "OMPI_MCA_btl_tcp_if_include": "lo"}
    with Hosts(1) as hosts:
        hosts.slow_loopback(0, "500kbit")
        done = hosts.run(hosts.on(0, [*command_for("mpi", 2), str(LAST_SEND)]), 2 * DEADLINE, over_loopback)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_at_exit_operations_get_their_time_while_data_move():
    """The messages take longer together than operations get while nothing moves. The last receive is never served."""

    def body(comm):
        lifetime._LAST_SECONDS = 3
        arrays = np.zeros((13, 100))
        if comm.rank == 1:
            for number in range(12):
                time.sleep(0.35)
                comm.send(arrays[number] + 1, 0)
            with pytest.raises(pycoll.PeerFailed, match="left"):
                comm.recv(arrays[0], 0)
            return
        works = [comm.recv(array, 1, wait=False) for array in arrays]
        lifetime.close_all(None)
        assert arrays[:12].all() and len(works) == 13

    run_group(2, body, 90, 60, transport="tcp")
