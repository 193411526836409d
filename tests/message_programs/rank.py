"""A rank of the campaign. Rank 0 prints each program's seed, longest send, and longest time without any step."""

import sys

import numpy as np
from program import run

import pycoll

world = pycoll.init(timeout=30)
for seed in range(int(sys.argv[1]), int(sys.argv[2])):
    sends, ends = zip(*world.allgather_object(run(world, seed)), strict=True)
    if world.rank == 0:
        print("program", seed, max(sends), np.diff(np.sort(np.concatenate(ends))).max(), flush=True)
