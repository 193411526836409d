"""Sends every length at which the MPI transport cuts messages differently, as on each kind of network."""

import numpy as np
import pytest

import pycoll
from pycoll.runtime.environment import launcher

EAGER, LONG = 60 << 10, 1 << 20
LENGTHS = [0, 1, 7, 8, 29, 64, 65, EAGER, EAGER + 7, EAGER + 64, 5 * EAGER + 1, EAGER + LONG + 7, 4 * LONG + 1]
LENGTHS += [8 << 10, (32 << 10) + 1, (256 << 10) + 7, 2 * LONG + 7]


def data_of(rank, length):
    return np.random.default_rng([rank, length]).integers(256, size=length, dtype=np.uint8)


def check_lengths(comm):
    rank, size = comm.rank, comm.size
    before, after = (rank - 1) % size, (rank + 1) % size
    sends = [comm.send(data_of(rank, length), after, wait=False) for length in LENGTHS]
    for length in LENGTHS:
        everyone = np.stack([data_of(each, length) for each in range(size)])
        got = np.empty(length, np.uint8)
        comm.recv(got, before)
        assert np.array_equal(got, everyone[before]), length
        got[:] = 0
        comm.sendrecv(everyone[rank], before, got, after)
        assert np.array_equal(got, everyone[after]), length
        assert np.array_equal(comm.allgather(everyone[rank]).ravel(), everyone.ravel()), length
        assert np.array_equal(comm.allreduce(everyone[rank].copy()), everyone.sum(0, np.uint8)), length
        # The data that ranks have sent ahead must be dropped.
        with pytest.raises(pycoll.MismatchError):
            comm.allreduce(np.zeros(length + rank, np.uint8))
    for send in sends:
        send.wait()


world = pycoll.init(transport="mpi")
assert len(set(world.allgather_object(launcher._link.network))) == 1
sums = []
for launcher._link.network in range(4):  # Each MpiNetwork.
    with world.dup() as comm:
        check_lengths(comm)
        zeros = np.zeros(3 * LONG // 4, np.float32)  # They are compressed where that is on.
        assert not comm.sendrecv(zeros, (comm.rank + 1) % comm.size, zeros + 1, (comm.rank - 1) % comm.size).any()
        assert (comm.allreduce(zeros + 1) == comm.size).all()
        floats = np.random.default_rng(comm.rank).random(2_000_001, np.float32)
        sums.append([comm.allreduce(floats.copy(), algo=algo) for algo in (None, "ring", "pairwise", "tree")])
assert np.array_equal(sums[0], sums[1]) and np.array_equal(sums[0], sums[2])
if world._settings.mpi_zero_copy:
    with pytest.raises(pycoll.InvalidArgument, match="has PYCOLL_MPI_ZERO_COPY=1, wanted 0"):
        pycoll.ContinuingCommunicator(world)
