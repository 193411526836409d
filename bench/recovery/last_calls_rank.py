"""A rank of bench/run.py last_calls: makes one call, checks its result, and ends."""

import json
import multiprocessing
import os
import sys
import time
from typing import NamedTuple

import harness  # noqa: F401  (It makes tests/ importable.)
from faults import workload

import pycoll

RANKS = 3
CALLS = (*workload.CALLS, "send")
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


def call_and_end(job: Job) -> None:
    comm = pycoll.init(TIMEOUT, job.setup if job.setup in ("shm", "tcp", "mpi") else None)
    rank = comm.rank
    if rank == job.late:
        time.sleep(LATENESS)
    # An all-gather's input, and a scatter's output, are a rank's share of the whole array.
    whole = 4 * job.count * (RANKS if job.call in ("gather", "allgather", "scatter") else 1)
    call = workload.Prepared(comm, job.call, whole, job.root)
    returned = call.start(wait=job.wait == "blocking")
    waits = job.wait != "only the root waits" or rank == job.root
    if waits and isinstance(returned, pycoll.Work):
        returned.wait()
    if closes := job.end.startswith("close"):
        comm.close()
    if waits or closes:
        call.check()
    os.write(1, b"done\n")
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
