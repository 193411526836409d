"""Sums once, and says how."""

import numpy as np

import pycoll

comm = pycoll.init()
shown = sum(map(bool, comm._roster.tcp_link.certificates()))
print(f"sum {comm.allreduce(np.ones(1, int))[0]} over {comm.transport} with {shown} certificates\n", end="")
