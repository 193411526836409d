"""Ranks that fork: what their children may do, and that they end. Prints a line a child."""

import os
import sys
import time

import numpy as np

import pycoll

SECONDS = 10  # that a child gets to end


def fork_and_end(comm: pycoll.Communicator) -> None:
    child = os.fork()
    if not child:
        try:
            comm.allreduce(np.full(3, 100.0))
            print("child took part", flush=True)
        except pycoll.Error as error:
            print(f"child: {error}", flush=True)
        sys.exit(0)  # as a program ends: objects go, and what is registered at exit runs
    end = time.monotonic() + SECONDS
    ended, status = os.waitpid(child, os.WNOHANG)
    while not ended and time.monotonic() < end:
        time.sleep(0.01)
        ended, status = os.waitpid(child, os.WNOHANG)
    if not ended:
        os.kill(child, 9)
        os.waitpid(child, 0)
    print(f"ended with {os.waitstatus_to_exitcode(status)}" if ended else "hangs", flush=True)


with pycoll.init() as comm:
    fork_and_end(comm)
    comm.allreduce(np.ones(3), wait=False).wait()  # from here on there is a thread that a fork lacks
    fork_and_end(comm)
    pending = comm.recv(np.ones(3), 1 - comm.rank, wait=False)
    fork_and_end(comm)
    comm.send(np.ones(3), 1 - comm.rank)
    pending.wait()
    print("sum", comm.allreduce(np.ones(3))[0], flush=True)
