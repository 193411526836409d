"""The row of the hook over NCCL in the table of support/front_ends.py. nccl_model.py says what stands in for it.

PART, from 0 to 3, takes a quarter of the loops with every codec and type. Without it they take turns.
"""

import itertools
import os
from types import SimpleNamespace

import torch.distributed as dist
from support.cases import RANK, SIZE, Cases
from support.front_ends import DTYPES, LOOPS, LOW_RANK, TOLERANCES, Hook, check_cell
from workers.nccl_model import other_backend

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
    if part := os.environ.get("PART"):
        cells = itertools.product(list(LOOPS)[int(part) :: 4], [TOLERANCES], DTYPES)
    types = itertools.cycle(DTYPES)
    low_rank = [] if part else [(loop, [LOW_RANK], next(types)) for loop in ("clipping", "loss_scaling", "resuming")]
    for cell in [*cells, *low_rank]:
        check_cell(world, front_end, *cell, "cuda")
