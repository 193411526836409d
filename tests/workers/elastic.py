"""Ranks that sum again and again, under `pycoll run --elastic`. Rank 1 dies; the others let in who comes for it.

elastic.py until-back|for-ever
"""

import os
import signal
import sys
import time

import numpy as np

import pycoll

comm = pycoll.init(timeout=20, on_failure="continue")
while sys.argv[1] == "for-ever" or 3 not in comm.members:
    assert comm.allreduce(np.ones(1000))[0] in (2, 3)
    comm.grow()
    if comm.rank == 1 and comm.generation == 0:
        print("rank 1 has had enough", file=sys.stderr, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.01)
sys.stdout.write(f"members {comm.members}\n")
