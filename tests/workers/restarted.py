"""Three ranks, some of which die and are started again with the same variables.

restarted.py VICTIMS
"""

import os
import signal
import sys
import time

import numpy as np

import pycoll

victims = set(map(int, sys.argv[1].split(",")))
comm = pycoll.init(timeout=20, on_failure="continue")
while comm.size < 3 or victims & set(comm.members):
    if comm.members[comm.rank] in victims:
        os.kill(os.getpid(), signal.SIGKILL)
    comm.grow()
    time.sleep(0.01)
print(comm.allreduce(np.array([10 ** int(os.environ["RANK"])]))[0])
