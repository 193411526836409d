"""A rank ends where others wait for it, under mpirun: mpi_ends.py CASE [ARGUMENT]. Survivors say what they raised."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time

import numpy as np


def rank() -> int:
    return int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"])


def kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def split(moment: str) -> None:
    import pycoll

    comm = pycoll.init(timeout=3600)
    comm.barrier()
    if comm.rank == 1:
        threading.Timer(float(moment), kill).start()
    while True:
        with comm.dup() as part:
            part.barrier()


def last_exit(begin: str) -> None:
    _last(begin, lambda: os._exit(0))


def last_kill(begin: str) -> None:
    _last(begin, kill)


def _last(begin, end) -> None:
    if begin == "mpi4py":
        from mpi4py import MPI  # noqa: F401, which ends MPI itself

    import pycoll

    comm = pycoll.init(timeout=3600)
    comm.allreduce(np.ones(8))
    if comm.rank == 1:
        end()
    print(f"rank {comm.rank} is done", flush=True)


def missing() -> None:
    """One rank lives, but does not call init()."""
    if rank() == 2:
        time.sleep(8)
        os._exit(0)
    import pycoll

    pycoll.init(timeout=3)


def dies_in_init() -> None:
    if rank() == 2:
        time.sleep(8)
        os._exit(0)
    import pycoll

    if rank() == 1:
        threading.Timer(2, kill).start()
    pycoll.init(timeout=3600)


if __name__ == "__main__":
    import pycoll

    try:
        globals()[sys.argv[1]](*sys.argv[2:])
    except pycoll.Error as error:
        print(f"rank {rank()} raised {type(error).__name__}: {error}", flush=True)
        os._exit(0)
