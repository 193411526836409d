"""The row of the hook over NCCL in the table of support/front_ends.py. device_nccl_hook.py says what stands in for it.

FULL=1 takes every codec and type in each loop. Otherwise they take turns.
"""

import itertools
import os
from types import SimpleNamespace

import torch.distributed as dist
from support.cases import RANK, SIZE, Cases
from support.front_ends import DTYPES, LOOPS, TOLERANCES, Hook, check_cell
from workers.device_nccl_hook import other_backend

CASES = Cases()


def allgather_object(value):
    every = [None] * SIZE
    dist.all_gather_object(every, value)
    return every


@CASES.add
def each_loop_ends_near_dense_training():
    front_end = type("HookOverNccl", (Hook,), {"group": other_backend()})
    world = SimpleNamespace(rank=RANK, size=SIZE, allgather_object=allgather_object)
    turns = zip(LOOPS, itertools.cycle(TOLERANCES), itertools.cycle(DTYPES), strict=False)
    cells = [(loop, [codec], dtype) for loop, codec, dtype in turns]
    for cell in itertools.product(LOOPS, [TOLERANCES], DTYPES) if os.environ.get("FULL") else cells:
        check_cell(world, front_end, *cell, "cuda")
