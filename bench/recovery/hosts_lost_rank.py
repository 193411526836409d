"""The ranks of hosts_lost.py. They write the events of tests/faults."""

import os
import random
import signal
import subprocess
import time

import numpy as np
from harness.deaths import note

import pycoll

LIMIT = 10.0  # seconds in which a loss must be noticed


def sum_and_recover(kind: str, victim: int, draw: random.Random, rank: int) -> None:
    comm, x = pycoll.init(timeout=LIMIT), np.empty(1 << 18, np.float32)
    moment = time.monotonic() + draw.uniform(0, 0.1)
    try:
        while rank != victim or time.monotonic() < moment:
            part = x[: draw.choice((1, 1000, 50_000, 1 << 18))]
            part[:] = rank
            if not (comm.allreduce(part) == sum(range(comm.size))).all():
                note(rank, "wrong")
        fail(kind, rank)
    except pycoll.PeerFailed as error:
        note(rank, "raised" if error.rank == victim else "wrong")
        comm = comm.shrink()
        total = comm.allreduce(np.full(1 << 20, rank, np.float32))
        note(rank, "recovered" if (total == sum(comm.members)).all() else "wrong")
    except pycoll.Timeout:
        note(rank, "silent")


def fail(kind: str, rank: int) -> None:
    note(rank, "fault")
    if kind == "cut off":
        subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
        time.sleep(0.5)
        subprocess.run(["ip", "link", "set", "eth0", "up"], check=True)
    else:
        os.kill(os.getpid(), signal.SIGKILL if kind == "killed" else signal.SIGSTOP)


def false_alarm(seconds: float, _: int) -> str:
    """Computes and sums for so long. Returns the error, if there is one."""
    end, x, matrix = time.monotonic() + seconds, np.ones(1 << 16, np.float32), np.ones((700, 700), np.float32)
    try:
        with pycoll.init(timeout=LIMIT) as comm:
            while comm.allreduce(np.array([time.monotonic() < end])).all():
                matrix @ matrix
                comm.allreduce(x.copy())
    except pycoll.Error as error:
        return f"{type(error).__name__}: {error}"
    return ""
