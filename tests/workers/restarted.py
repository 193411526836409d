"""Ranks, some of which die once SIZE are there, and are started again with the same variables.

restarted.py VICTIMS SIZE
"""

import os
import signal
import sys
import time

import numpy as np

import pycoll

victims, size = set(map(int, sys.argv[1].split(","))), int(sys.argv[2])
comm = pycoll.init(timeout=20, on_failure="continue")
print(comm.join_address, flush=True)
while comm.size < size or victims & set(comm.members):
    if comm.members[comm.rank] in victims and size - 1 in comm.members:
        os.kill(os.getpid(), signal.SIGKILL)
    comm.grow()
    time.sleep(0.01)
print(comm.allreduce(np.array([10 ** int(os.environ["RANK"])]))[0])
