"""pycoll initializes an MPI that grants a given thread level: mpi_levels.py PROFILER LEVEL HOSTS [torch]."""

import ctypes
import os
import sys
import time

import numpy as np

import pycoll
from pycoll.runtime.bootstrap import group

MULTIPLE = 3


def main(level: int, hosts: int) -> None:
    ctypes.c_int.in_dll(ctypes.CDLL(sys.argv[1], os.RTLD_GLOBAL), "level").value = level
    if hosts == 2:
        key = f"{group.node_key()} {os.getpid()}"
        group.node_key = lambda: key
    if "torch" in sys.argv:
        import torch.distributed as dist

        dist.init_process_group("pycoll", "mpi://")
        dist.barrier()
    comm = pycoll.init(30, "auto")
    assert comm.transport == ("shm" if hosts == 1 else "mpi" if level == MULTIPLE else "tcp")
    with comm.split(0, -comm.rank) as reverse:
        time.sleep(0.1 * comm.rank)  # The rank that waits polls MPI.
        work = reverse.allreduce(np.ones(100_000), wait=False)
        assert comm.allreduce(np.ones(1))[0] == work.result()[-1] == 2
    os.write(1, b"done\n")


if __name__ == "__main__":
    main(int(sys.argv[2]), int(sys.argv[3]))
