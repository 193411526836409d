"""Programs that use MPI beside pycoll: mpi_guest.py CASE [ARGUMENT]; see test_mpi_guest.py."""

import atexit
import os
import sys
from pathlib import Path

import mpi4py
import numpy as np
import pytest

import pycoll
from pycoll.runtime.bootstrap import group

RANK = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"])


def as_hosts():
    here = group.node_key()
    group.node_key = lambda: f"{here} {RANK}"


def exchange_halo(comm, world, wait):
    """Rank 1 comes to the collective only when MPI has moved a message that rank 0 does not wait for."""
    halo = np.full(1 << 18, float(RANK))
    request = world.Irecv(halo, 1) if RANK == 0 else None
    world.Barrier()
    if RANK == 1:
        world.recv(source=0)
        world.Ssend(halo, 0)
    else:
        world.send(None, 1)
    total = comm.allreduce(np.ones(1)) if wait else comm.allreduce(np.ones(1), wait=False).result()
    if request:
        request.Wait()
    assert total[0] == 2 and (halo == 1).all()


def levels(level, hosts):
    mpi4py.rc.thread_level = level
    from mpi4py import MPI

    if hosts == "2":
        as_hosts()
    comm = pycoll.init(30, "auto")
    assert comm.transport == ("shm" if hosts == "1" else "mpi" if level == "multiple" else "tcp")
    for wait in (True, False) if level != "serialized" else ():
        exchange_halo(comm, MPI.COMM_WORLD, wait)
    with comm.split(0, -RANK) as reverse:
        assert reverse.mpi.allgather(RANK) == [1, 0]
        assert reverse.allreduce(np.ones(100_000), wait=False).result()[-1] == 2
    if level != "multiple":
        with pytest.raises(pycoll.TransportError, match="transport is mpi, but MPI runs below MPI_THREAD_MULTIPLE"):
            pycoll.Communicator.from_mpi(MPI.COMM_WORLD, transport="mpi")
        with pytest.raises(pycoll.InvalidArgument, match='algo "mpi"'):
            comm.allreduce(np.ones(1), algo="mpi")


def late_mpi4py(level):
    comm = pycoll.init(30)
    from mpi4py import MPI

    assert MPI.Query_thread() == int(level)
    for wait in (True, False):
        exchange_halo(comm, MPI.COMM_WORLD, wait)
    with comm.split(0, -RANK) as reverse, pycoll.Communicator.from_mpi(reverse.mpi, 30) as again:
        assert again.allgather_object(RANK) == [1, 0]


def error_handler(first):
    mpi4py.rc.errors = "default"  # Otherwise mpi4py would set a handler too.
    if first == "pycoll":
        pycoll.init(30)
    from mpi4py import MPI

    if first == "pycoll":
        assert MPI.COMM_WORLD.Get_errhandler() == MPI.ERRORS_RETURN
        MPI.COMM_WORLD.Set_errhandler(MPI.ERRORS_ARE_FATAL)
    pycoll.init(30).mpi.Barrier()
    pycoll.Communicator.from_mpi(MPI.COMM_WORLD, 30, "mpi").barrier()
    assert MPI.COMM_WORLD.Get_errhandler() == MPI.ERRORS_ARE_FATAL


def communicators():
    from mpi4py import MPI

    def threads():
        return len(list(Path("/proc/self/task").iterdir()))

    as_hosts()
    world, counts = MPI.COMM_WORLD, []
    for _ in range(12):
        ring = world.Create_cart([world.size], [True])
        with pycoll.Communicator.from_mpi(ring, 30) as comm:
            ring.Free()
            assert comm.allreduce(np.ones(1))[0] == world.size
        counts.append(threads())
    assert counts[-1] <= counts[0] + 2, counts
    with pycoll.Communicator.from_mpi(MPI.COMM_SELF) as alone:
        assert alone.size == 1
    between = MPI.COMM_SELF.Create_intercomm(0, world, 1 - RANK)
    for wrong, why in ((between, "intercommunicator"), (MPI.COMM_NULL, "COMM_NULL"), (ring, "freed"), (7, "got a int")):
        with pytest.raises(pycoll.InvalidArgument, match=why):
            pycoll.Communicator.from_mpi(wrong)
    with pytest.raises(pycoll.InvalidArgument, match="got a Group"):
        pycoll.Communicator.from_mpi(world.group)
    with pycoll.Communicator.from_mpi(between.Merge(RANK == 0), 30) as merged:
        assert merged.allgather_object(RANK) == [1, 0]
    MPI.Finalize()
    with pytest.raises(pycoll.TransportError, match="has finalized MPI"):
        pycoll.Communicator.from_mpi(world)


def last_words():
    """pycoll initializes MPI, which an earlier exit handler and a destructor still use."""

    class Solver:
        def __init__(self, world):
            self.own, self.write = world.Dup(), os.write

        def __del__(self):
            self.own.Free()
            self.write(1, b"freed\n")

    atexit.register(lambda: os.write(1, b"sum %d\n" % sys.modules["mpi4py.MPI"].COMM_WORLD.allreduce(1)))
    sys.solver = Solver(pycoll.init(30).mpi)  # Python clears this module last.


def one_raises():
    """mpi4py finalizes MPI on all ranks, also on the one that has failed."""
    from mpi4py import MPI

    pycoll.Communicator.from_mpi(MPI.COMM_WORLD, 30).barrier()
    if RANK == 0:
        raise RuntimeError("after the last collective")


def aborts():
    from mpi4py import MPI

    pycoll.init(30).barrier()
    if RANK == 0:
        sys.exit("the input file is missing")
    MPI.COMM_WORLD.Barrier()


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
    os.write(1, b"done\n")
