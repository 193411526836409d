"""A job in which rank 2 is at fault in the way that the argument says, from step 5 on."""

import itertools
import os
import signal
import sys
import time

import numpy as np

import pycoll

how = sys.argv[1]
comm = pycoll.init(timeout=60)
pair = comm.split(comm.rank // 2)
x = np.zeros(50_000, np.float32)
for step in itertools.count():
    fault = how if comm.rank == 2 and step >= 5 else ""
    if step == 5:
        comm.timeout = pair.timeout = 1 if how == "timeout" else 60
        if comm.rank == 0:
            print("now", flush=True)
    time.sleep({"hang": 60, "timeout": 60, "message": 60, "straggler": 0.15}.get(fault, 0.01))  # here
    if fault in ("SIGKILL", "SIGSTOP"):
        os.kill(os.getpid(), getattr(signal, fault))
    if fault == "exception":
        raise KeyError("label")
    if how == "message":
        sending = pair.send(x[:1], 1 - pair.rank, wait=False)
        pair.recv(x[1:2], 1 - pair.rank)
        sending.wait()
        continue
    if how != "straggler" and fault != "deadlock":
        pair.barrier()  # so rank 3 is as late for the others as rank 2
    comm.allreduce(x[1:] if fault == "mismatch" else x)
    pycoll.trace.step()
