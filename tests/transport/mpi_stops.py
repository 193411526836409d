"""Ranks are stopped or killed during long transfers: mpi_stops.py stop|kill FIRST_SEED COUNT.

Each rank overwrites or frees its arrays as soon as a call has raised. Whatever returns must be right, and what was
overwritten must stay so.
"""

import os
import random
import signal
import sys
import threading
import time

import numpy as np

import pycoll

POISON = -7
KINDS = ("allreduce", "reduce_scatter", "allgather", "alltoall", "broadcast", "sendrecv", "send")


class Trial:
    """All ranks draw the same."""

    def __init__(self, seed, size):
        draw = random.Random(seed)
        self.seed, self.kind = seed, draw.choice(KINDS)
        self.count = int(2 ** draw.uniform(15, 21)) // size * size
        self.victim, self.stopper = draw.sample(range(size), 2)
        self.root, self.delay = draw.randrange(size), draw.uniform(0.005, 0.03)
        self.network = draw.randrange(4)  # an MpiNetwork
        self.wait, self.frees = draw.random() < 0.7, draw.random() < 0.2
        by_mpi = self.kind not in ("sendrecv", "send") and draw.random() < 0.15
        others = [None, "ring", "tree", "pairwise", "doubling"] if self.kind == "allreduce" else [None]
        self.is_list = self.kind == "allreduce" and draw.random() < 0.3  # It is packed into scratch memory.
        self.algo = "mpi" if by_mpi else draw.choice(others)

    def call(self, comm, step, x, out):
        """One operation, with its result checked."""
        rank, size, part = comm.rank, comm.size, self.count // comm.size
        after, before = (rank + 1) % size, (rank - 1) % size
        x[:] = step + rank
        total, each = size * step + sum(range(size)), np.repeat(step + np.arange(size), part)
        how = {"wait": self.wait} | ({"algo": self.algo} if self.algo else {})
        if self.kind == "allreduce":
            work, got, wanted = comm.allreduce([x[:9], x[9:]] if self.is_list else x, **how), x, total
        elif self.kind == "reduce_scatter":
            work, got, wanted = comm.reduce_scatter(x, out=out[:part], **how), out[:part], total
        elif self.kind == "allgather":
            work, got, wanted = comm.allgather(x[:part], out=out, **how), out, each
        elif self.kind == "alltoall":
            work, got, wanted = comm.alltoall(x, out=out, **how), out, each
        elif self.kind == "broadcast":
            work, got, wanted = comm.broadcast(x, root=self.root, **how), x, step + self.root
        elif self.kind == "sendrecv":
            work, got, wanted = comm.sendrecv(x, after, out, before, **how), out, step + before
        else:  # The message goes round the ranks, so that all wait for the victim.
            if rank == self.root:
                comm.send(x, after)
            work, got, wanted = comm.recv(out, before, **how), out, step + before
        if not self.wait:
            work.wait()
        assert (got == wanted).all(), f"seed {self.seed}: rank {rank} got {np.unique(got)} in {vars(self)}"
        if self.kind == "send" and rank != self.root:
            comm.send(x, after)


def run(world, pids, trial, how):
    link = world._roster.link
    link.network = trial.network
    is_victim = world.rank == trial.victim
    others, comm = world.split(None if is_victim else 0), world.dup()
    arrays = [np.zeros(trial.count, np.float32), np.zeros(trial.count, np.float32)]
    trial.call(comm, 0, *arrays)
    world.barrier()
    comm.timeout = comm.timeout if is_victim else 0.15
    stopper = threading.Timer(trial.delay, os.kill, (pids[trial.victim], how))
    if world.rank == trial.stopper:
        stopper.start()
    try:
        for step in range(1, 1 << 20):
            trial.call(comm, step, *arrays)
    except pycoll.PeerFailed, pycoll.Timeout:
        for array in arrays:
            assert not (array == POISON).any(), f"seed {trial.seed}: rank {world.rank} has taken a peer's later data"
            array[:] = POISON
        del array
    if trial.frees:
        arrays.clear()
    if world.rank == trial.stopper:
        stopper.join()
    if others:
        others.barrier()
    if world.rank == trial.stopper and how == signal.SIGSTOP:
        os.kill(pids[trial.victim], signal.SIGCONT)
    for _ in range(8):  # MPI moves abandoned messages during other calls.
        (world if how == signal.SIGSTOP else others).barrier()
        time.sleep(0.005)
    assert all((array == POISON).all() for array in arrays), f"seed {trial.seed}: a late write on rank {world.rank}"
    for group in filter(None, (comm, others)):
        group.close()


if __name__ == "__main__":
    world = pycoll.init(timeout=30)
    pids = world.allgather_object(os.getpid())
    first, count = map(int, sys.argv[2:])
    for seed in range(first, first + count):
        run(world, pids, Trial(seed, world.size), signal.SIGSTOP if sys.argv[1] == "stop" else signal.SIGKILL)
    print("done", flush=True)
