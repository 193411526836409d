"""Rank 1 is stopped inside a call, until rank 2 has failed and rank 0 has exited because of that."""

import os
import signal
import subprocess
import time

import numpy as np

import pycoll

comm = pycoll.init(timeout=60)
pids = comm.allgather_object(os.getpid())
if comm.rank == 2:
    time.sleep(0.3)  # If rank 1 is not in its call by then, the test passes without showing anything.
    os.kill(pids[1], signal.SIGSTOP)
    resume = f"tail --pid={pids[0]} -s 0.05 -f /dev/null; sleep 0.5; kill -CONT {pids[1]}"
    subprocess.Popen(["timeout", "60", "sh", "-c", resume], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    raise ZeroDivisionError
try:
    comm.allreduce(np.ones(200_000, np.float32))
except pycoll.PeerFailed as error:
    print(f"rank {comm.rank} blames rank {error.rank}", flush=True)
