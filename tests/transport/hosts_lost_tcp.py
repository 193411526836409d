"""One rank on each of four hosts; rank 2 is lost: hosts_lost_tcp.py HOW. The others say what they raised, and when."""

import os
import signal
import subprocess
import sys
import time

import numpy as np

import pycoll

how = sys.argv[1]
comm = pycoll.init(timeout=60)
x = np.ones(1 << 16, np.float32)
comm.allreduce(x)
moment = comm.broadcast_object(time.time() + 0.3)  # hosts share a clock here
try:
    while True:
        comm.allreduce(x)
        if comm.rank != 2 or time.time() < moment:
            continue
        print(f"lost at {time.time()}", flush=True)
        if how == "leaves":
            sys.exit(0)
        if how == "is cut off":
            subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
            time.sleep(2)
            os._exit(0)
        os.kill(os.getpid(), signal.SIGKILL if how == "dies" else signal.SIGSTOP)
except pycoll.Error as error:
    print(f"rank {comm.rank} raised {type(error).__name__} after {time.time() - moment:.3f} s: {error}", flush=True)
    os._exit(0)
