"""Rank 1 is killed in the middle of a long broadcast, and rank 0 says what it raises."""

import os
import signal
import threading
import time

import numpy as np

import pycoll

comm = pycoll.init(transport="mpi", timeout=30)
x = np.random.default_rng(0).integers(1, 256, 64 << 20, dtype=np.uint8) * np.uint8(comm.rank == 0)


def die_while_receiving():
    while not x[8 << 20]:
        time.sleep(0.001)
    os.kill(os.getpid(), signal.SIGKILL)


if comm.rank == 1:
    threading.Thread(target=die_while_receiving).start()
try:
    comm.broadcast(x, root=0)
except pycoll.PeerFailed as error:
    print(f"raised: {error}", flush=True)
