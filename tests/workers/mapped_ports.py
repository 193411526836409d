"""Trains until a newcomer has joined and a few steps have followed, and prints a checksum of the model.

mapped_ports.py SIZE
"""

import os
import subprocess
import sys

import numpy as np
import torch

import pycoll
from pycoll.runtime.monitor.client import Client
from pycoll.runtime.monitor.observer import observer

torch.manual_seed(os.getpid())
size, model = int(sys.argv[1]), torch.nn.Linear(300, 300)
comm = pycoll.init(timeout=60, on_failure="continue", wait=False)
optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.01), comm=comm, on_failure="continue")
handover = pycoll.Handover(model, optimizer, comm=comm)
step, left = handover.grow(0), 3
while left:
    left -= comm.size == size
    optimizer.zero_grad()
    model(torch.randn(4, 300)).square().mean().backward()
    optimizer.step()
    step = handover.grow(step + 1)
assert (comm.allreduce(np.ones(1 << 18)) == size).all()
if comm.rank == size - 1:
    answers = Client().ask(list(observer()._peers.values())[:2], b"look", 30)
    print("fetched", handover.stats()["fetched_bytes"] > 0, "monitors", len(answers))
sockets = subprocess.run(["ss", "-Hltn"], capture_output=True, text=True, check=True).stdout.splitlines()
if "PYCOLL_PORT" in os.environ:
    assert [line.split()[3].rpartition(":")[2] for line in sockets if "127.0.0.1:" not in line] == ["5000"], sockets
print("sum", model.weight.sum().item(), flush=True)
comm.barrier()
