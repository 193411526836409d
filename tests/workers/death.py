"""Ranks run mixed operations until one of them dies at a random moment; the others say what they raised.

As a script: death.py MODE SEED DEADLINE, under mpirun.
"""

import contextlib
import json
import os
import random
import signal
import sys
import threading
import time

import numpy as np

import pycoll

MODES = ("exception", "exit", "kill", "stop")


def die(mode: str) -> None:
    print(json.dumps({"died": mode}), flush=True)
    if mode == "exit":
        os._exit(3)
    os.kill(os.getpid(), signal.SIGKILL if mode == "kill" else signal.SIGSTOP)


def mixed(comm: pycoll.Communicator, moment: random.Random) -> None:
    """One operation, the same on all ranks: `moment` is seeded alike."""
    count = moment.choice([1, 100, 5000, 200_000])
    x = np.ones(count, np.float32)
    match moment.randrange(6):
        case 0:
            comm.allreduce(x)
        case 1:
            comm.broadcast(x, root=moment.randrange(comm.size))
        case 2:
            comm.allgather(x)
        case 3:
            comm.allreduce(x, algo=moment.choice(["ring", "tree", "halving"]))
        case 4:
            comm.allreduce(x, wait=False).wait()
        case _:
            comm.barrier()


def run(comm: pycoll.Communicator, mode: str, seed: int, deadline: float) -> None:
    """deadline: of operations where the victim is only stopped, which nothing else tells."""
    own, shared = random.Random(seed * 1000 + 7), random.Random(seed)
    victim = comm.size - 1
    comm.barrier()
    if mode == "stop":
        comm.timeout = deadline
    if comm.rank == victim and mode != "exception":
        threading.Timer(own.uniform(0, 0.1), die, (mode,)).start()
    fatal = own.uniform(0, 0.1) + time.monotonic()
    try:
        while True:
            mixed(comm, shared)
            if comm.rank == victim and mode == "exception" and time.monotonic() > fatal:
                print(json.dumps({"died": mode}), flush=True)
                raise ZeroDivisionError("the victim's own")
    except pycoll.PeerFailed as error:
        said = {"raised": comm.rank, "rank": error.rank, "host": error.host, "operation": error.operation}
        print(json.dumps(said | {"text": str(error)}), flush=True)
        # The group stays failed: a later call raises the same at once.
        with contextlib.suppress(pycoll.PeerFailed):
            comm.barrier()
            print("a failed communicator went on", flush=True)


if __name__ == "__main__":
    world = pycoll.init(timeout=3600)
    last = world.allgather_object(os.getpid())[-1]
    run(world, sys.argv[1], int(sys.argv[2]), float(sys.argv[3]))
    if sys.argv[1] == "stop" and world.rank == 0:
        os.kill(last, signal.SIGCONT)  # so that it can end
