"""The row of the hook over NCCL in the table of support/front_ends.py. nccl_model.py says what stands in for it.

PART, from 0 to 3, takes a quarter of the loops with every quantizer and type. Without it they take turns.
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


def check(cells):
    front_end = type("HookOverNccl", (Hook,), {"group": other_backend()})
    world = SimpleNamespace(rank=RANK, size=SIZE, allgather_object=allgather_object)
    for cell in cells:
        check_cell(world, front_end, *cell, "cuda")


@CASES.add
def quantizers_end_near_dense_training():
    if part := os.environ.get("PART"):
        check(itertools.product(list(LOOPS)[int(part) :: 4], [TOLERANCES], DTYPES))
    else:
        turns = zip(LOOPS, itertools.cycle(TOLERANCES), itertools.cycle(DTYPES), strict=False)
        check((loop, [codec], dtype) for loop, codec, dtype in turns)


@CASES.add
def low_rank_ends_near_dense_training():
    turns = zip(("clipping", "loss_scaling", "resuming"), itertools.cycle(DTYPES), strict=False)
    check((loop, [LOW_RANK], dtype) for loop, dtype in turns)
