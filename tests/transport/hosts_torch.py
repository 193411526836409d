"""One rank that torchrun has started on one of two hosts: a group of torch's, DDP, and pycoll's own world."""

import os

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import pycoll

dist.init_process_group("pycoll")
rank, size = dist.get_rank(), dist.get_world_size()
x = torch.full((1000,), float(rank))
dist.all_reduce(x)
assert (x == sum(range(size))).all()
torch.manual_seed(1)
model = DistributedDataParallel(torch.nn.Linear(4, 1))
model(torch.full((2, 4), float(rank))).sum().backward()
assert torch.allclose(model.module.weight.grad, torch.full((1, 4), 2 * (size - 1) / 2)), model.module.weight.grad
half = dist.new_group([0])
with pycoll.init(timeout=30) as comm:
    assert comm.transport == "tcp" and comm.size == size, comm
    assert comm.allreduce(np.ones(1))[0] == size
dist.destroy_process_group()
os.write(1, f"ok-{rank}\n".encode())
