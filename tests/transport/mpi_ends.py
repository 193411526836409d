"""A rank ends where others wait for it, under mpirun: mpi_ends.py CASE [ARGUMENT]. Survivors say what they raised."""

import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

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


def stay_away(folder: str, ranks: int) -> None:
    """Until so many have raised. The test ends a job that waits for too long."""
    while len(list(Path(folder).iterdir())) < ranks:
        time.sleep(0.01)
    os._exit(0)


@contextmanager
def noting_the_end(folder: str) -> Iterator[None]:
    try:
        yield
    finally:
        Path(folder, str(rank())).touch()


def missing(folder: str) -> None:
    """One rank lives, but does not call init()."""
    if rank() == 2:
        stay_away(folder, 2)
    import pycoll

    with noting_the_end(folder):
        pycoll.init(timeout=3)


def dies_in_init(folder: str) -> None:
    if rank() == 2:
        stay_away(folder, 1)
    import pycoll

    if rank() == 1:
        threading.Timer(2, kill).start()
    with noting_the_end(folder):
        pycoll.init(timeout=3600)


if __name__ == "__main__":
    import pycoll

    try:
        globals()[sys.argv[1]](*sys.argv[2:])
    except pycoll.Error as error:
        print(f"rank {rank()} raised {type(error).__name__}: {error}", flush=True)
        os._exit(0)
