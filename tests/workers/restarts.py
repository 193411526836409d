"""Training that torchrun starts again after a loss: it goes on from what rank 0 has saved. restarts.py FOLDER WHO

At the first start one is killed in the middle: "rank", the last one; "node", this process with its torchrun; "nobody".
Prints how many ranks have come to the end, at which start.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import pycoll.torch  # noqa: F401 - the backend

STEPS = 10
folder, who = sys.argv[1:]
saved = Path(folder) / "saved"
start = int(os.environ["TORCHELASTIC_RESTART_COUNT"])

dist.init_process_group("pycoll")
rank, size = dist.get_rank(), dist.get_world_size()
step, total = map(int, saved.read_text().split()) if saved.exists() else (0, 0)
while step < STEPS:
    if start == 0 and step == STEPS // 2 and (who == "node" or (who == "rank" and rank == size - 1)):
        if who == "node":
            os.kill(os.getppid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)
    x = torch.ones(1000)
    dist.all_reduce(x)
    assert x.eq(size).all()
    step, total = step + 1, total + size
    if rank == 0:
        draft = saved.with_name("draft")
        draft.write_text(f"{step} {total}")
        draft.rename(saved)
    dist.barrier()
if rank == 0:
    print(f"{size} ranks, start {start}, {total} in all", flush=True)
dist.destroy_process_group()
