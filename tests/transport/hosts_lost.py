"""One rank on each of three hosts; the last one is lost: hosts_lost.py HOW FOLDER. The others note what they raised."""

import os
import signal
import sys
from pathlib import Path

import numpy as np

import pycoll

how, folder = sys.argv[1], Path(sys.argv[2])
comm = pycoll.init(timeout=3600)
x = np.ones(1 << 18, np.float32)
comm.allreduce(x)
if comm.rank == 2:
    if how == "leaves":
        sys.exit(0)
    if how == "dies":
        os.kill(os.getpid(), signal.SIGKILL)
(folder / f"under way {comm.rank}").touch()
try:
    while True:
        comm.allreduce(x)
except pycoll.Error as error:
    (draft := folder / f"draft {comm.rank}").write_text(f"{type(error).__name__}: {error}")
    draft.rename(folder / f"raised {comm.rank}")
if how == "is cut off":
    os._exit(0)  # MPI would wait for it
