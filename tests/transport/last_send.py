"""Rank 1 sends and leaves, under mpirun. Rank 0 gets the message, and then hears that no other will come."""

import numpy as np
import pytest

import pycoll

with pycoll.init(60, "mpi") as world:
    with world.dup() as comm:
        if comm.rank == 1:
            comm.send(np.arange(6000), 0)
        else:
            assert np.array_equal(comm.recv(np.full(6000, -1), 1), np.arange(6000))
            with pytest.raises(pycoll.PeerFailed, match="left"):
                comm.recv(np.empty(1), 1)
    world.barrier()
