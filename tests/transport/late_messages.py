"""Two ranks, of which one acts after the other has given up: late_messages.py CASE."""

import contextlib
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np

import pycoll

COUNT = 4 << 20


def stall(world: pycoll.Communicator, pid: int, operation: Callable[[pycoll.Communicator, Any], object]) -> None:
    """Rank 1 is stopped while the operation repeats. Rank 0 gives up, reuses its array, and lets rank 1 resume."""
    with world.dup() as comm:
        x = comm.empty(COUNT, np.float64)
        x[:] = 1
        operation(comm, x)
        if comm.rank == 0:
            comm.timeout = 0.5
            stopper = threading.Timer(0.05, os.kill, (pid, signal.SIGSTOP))
            stopper.start()
        with contextlib.suppress(pycoll.PeerFailed, pycoll.Timeout):
            while True:
                operation(comm, x)
        if comm.rank == 0:
            stopper.join()
            x[:] = -7
            os.kill(pid, signal.SIGCONT)
        for _ in range(10):  # MPI moves abandoned messages during other calls.
            world.barrier()
            time.sleep(0.01)
        assert (x == (1 if comm.rank else -7)).all(), np.unique(x)


def stalls(world: pycoll.Communicator) -> None:
    pid = np.array([os.getpid()])
    world.broadcast(pid, 1)
    stall(world, int(pid[0]), lambda comm, x: comm.send(x, 0) if comm.rank else comm.recv(x, 1))
    stall(world, int(pid[0]), lambda comm, x: comm.recv(x, 0) if comm.rank else comm.send(x, 1))
    stall(world, int(pid[0]), lambda comm, x: comm.allreduce(x, op="min"))


def reused_tags(world: pycoll.Communicator) -> None:
    """All groups get the only tags that are left, and each leaves a message behind."""
    link, inboxes = world._roster.link, []
    with contextlib.suppress(pycoll.TransportError):
        while True:
            inboxes.append(link.new_inbox())
    for inbox in inboxes[-1:] if world.rank == 0 else inboxes:
        link.drop_inbox(inbox)
    earlier = []
    for step in range(4):
        comm = world.dup()
        for count in (7, 0, (5 << 20) + 7) if step != 1 else ():  # In step 1 not even the marker is received.
            x = np.full(count, step if comm.rank else 99, np.uint8)
            comm.send(x, 0) if comm.rank else comm.recv(x, 1)
            assert (x == step).all()
            if earlier and step == 3 and count == 7:
                with contextlib.suppress(pycoll.PeerFailed):
                    earlier[0].send(np.full(3, 66, np.uint8), 0)
        if comm.rank == 1:
            comm.send(np.full(7, 55, np.uint8), 0)
            earlier.append(comm)
        comm.barrier()
        if comm.rank == 0:
            comm.close()
        del comm
        gc.collect()


def ulfm(world: pycoll.Communicator) -> None:
    print("ulfm", world._roster.link.survives_deaths)


if __name__ == "__main__":
    globals()[sys.argv[1]](pycoll.init(timeout=30))
    print("done", flush=True)
