"""A rank of bench/last_calls.py: makes one call, checks its result, and ends."""

from __future__ import annotations

import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

import pycoll

RANKS = 3
CALLS = (
    *("allreduce", "reduce", "broadcast", "gather", "allgather", "scatter", "reduce_scatter", "alltoall"),
    *("barrier", "sendrecv", "send"),
)
WAITS = ("blocking", "asynchronous", "only the root waits")
ENDS = ("close", "exit", "close and _exit", "multiprocessing")
COUNTS = (3, 250_002)  # float32 of a rank
LATENESS = 0.05  # seconds
TIMEOUT = 60.0


class Job(NamedTuple):
    call: str
    end: str
    setup: str
    network: str
    wait: str
    count: int
    root: int
    late: int  # This rank calls when the others may have ended; there is none if it is RANKS.


def start(comm: pycoll.Communicator, job: Job) -> tuple[Any, Callable[[], bool]]:
    """What the call returns, and whether this rank's result is right."""
    every = np.arange(job.count, dtype=np.float32) % 1009 + 2000 * np.arange(RANKS, dtype=np.float32)[:, None]
    rank, root, wait = comm.rank, job.root, job.wait == "blocking"
    x, total, after, before = every[rank].copy(), every.sum(0), (rank + 1) % RANKS, (rank - 1) % RANKS
    parts = every.reshape(RANKS, RANKS, -1)  # by sender and receiver
    wanted = {
        "allreduce": total,
        "reduce": total if rank == root else None,
        "broadcast": every[root],
        "gather": every if rank == root else None,
        "allgather": every,
        "scatter": every[rank],
        "reduce_scatter": total.reshape(RANKS, -1)[rank],
        "alltoall": parts[:, rank].ravel(),
        "barrier": None,
        "sendrecv": every[before],
        "send": every[before] if rank == root else None,
    }[job.call]
    in_place = job.call in ("allreduce", "reduce", "broadcast")
    out = x if in_place else None if wanted is None else np.full(wanted.shape, -1, np.float32)

    def send_or_recv() -> Any:
        if rank == root:
            return comm.recv(out, before, wait=wait)
        return comm.send(x, root, wait=wait) if after == root else None

    returned = {
        "allreduce": lambda: comm.allreduce(x, wait=wait),
        "reduce": lambda: comm.reduce(x, root=root, wait=wait),
        "broadcast": lambda: comm.broadcast(x, root, wait=wait),
        "gather": lambda: comm.gather(x, out, root, wait=wait),
        "allgather": lambda: comm.allgather(x, out, wait=wait),
        "scatter": lambda: comm.scatter(every if rank == root else None, out, root, wait=wait),
        "reduce_scatter": lambda: comm.reduce_scatter(x, out, wait=wait),
        "alltoall": lambda: comm.alltoall(x, out, wait=wait),
        "barrier": lambda: comm.barrier(wait=wait),
        "sendrecv": lambda: comm.sendrecv(x, after, out, before, wait=wait),
        "send": send_or_recv,
    }[job.call]()
    return returned, lambda: wanted is None or np.array_equal(out, wanted)


def call_and_end(job: Job) -> None:
    comm = pycoll.init(TIMEOUT, job.setup if job.setup in ("shm", "tcp", "mpi") else None)
    rank = comm.rank
    if rank == job.late:
        time.sleep(LATENESS)
    returned, is_right = start(comm, job)
    waits = job.wait != "only the root waits" or rank == job.root
    if waits and isinstance(returned, pycoll.Work):
        returned.wait()
    if closes := job.end.startswith("close"):
        comm.close()
    os.write(1, b"wrong\n" if (waits or closes) and not is_right() else b"done\n")
    if job.end == "close and _exit":
        os._exit(0)


def run(job: Job) -> None:
    if job.end != "multiprocessing":
        call_and_end(job)
        return
    child = multiprocessing.get_context("fork").Process(target=call_and_end, args=(job,), daemon=True)
    child.start()
    child.join(2 * TIMEOUT)
    if child.exitcode != 0:
        raise ChildProcessError(f"the rank's exit code is {child.exitcode}, wanted 0")


if __name__ == "__main__":
    run(Job(*json.loads(sys.argv[1])))
