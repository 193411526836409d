"""What fragments in docs/ take for granted: a model, data, an optimizer. As a script, runs those for GPUs."""

import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy

import pycoll


def simulate(number, seed=0):
    return number + seed


def given(comm, code):
    """The names that this fragment finds."""
    torch.manual_seed(0)
    model = torch.nn.Linear(128, 10)
    x, y = torch.randn(1024, 128), torch.arange(1024) % 10
    dataset, pairs = torch.utils.data.TensorDataset(x, y), [(x, y)] * 2
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if "optimizer." in code and "named_parameters" not in code:  # it does not wrap one itself
        optimizer = pycoll.ShardedOptimizer(optimizer, model.named_parameters())
    if "DistributedDataParallel" in code and "init_process_group" not in code:
        dist.init_process_group("pycoll")

    def loss(output, wanted=None):
        return output.sum() if wanted is None else cross_entropy(output, wanted)

    return {
        **{"np": np, "torch": torch, "pycoll": pycoll, "comm": comm, "DataLoader": torch.utils.data.DataLoader},
        **{"model": model, "net": model, "optimizer": optimizer, "build": lambda: (model, dataset), "steps": 500},
        **{"x": x, "y": y, "labels": y.numpy(), "dataset": dataset, "batches": pairs, "my_share_of_the_data": pairs},
        **{"loss": loss, "mean_loss": loss, "cross_entropy": cross_entropy, "compute": lambda x, y: x.sum(0)},
        **{"vocabulary": 1000, "my_batches": [torch.arange(5)], "folder": Path(), "ranks_then": comm.size},
        **{"simulate": simulate, "inputs": range(5), "mapreduce": pycoll.mapreduce},
        "train": lambda optimizer: optimizer.step(lambda: loss(model(x), y).backward()),
        "run": lambda comm: comm.grow(),
        "scaler": torch.amp.GradScaler("cpu"),
        "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 10),
        "DistributedDataParallel": torch.nn.parallel.DistributedDataParallel,
    }


if __name__ == "__main__":
    world = pycoll.init()
    torch.cuda.set_device(world.rank)
    for fragment in sys.argv[1:]:
        exec(fragment, given(world, fragment) | {"x": torch.ones(1000, device="cuda")})
    torch.cuda.synchronize()
