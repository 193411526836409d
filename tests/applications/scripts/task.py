"""The small regression that several scripts train, and where all of them put their results."""

import os

import numpy as np
import torch
from torch import nn

WIDTH = 32


def network(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))


def samples():
    x = torch.randn(64, WIDTH, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x.flip(1).sin())


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def save(**results):
    path = f"{os.environ['RESULTS_FOLDER']}/results-{torch.distributed.get_rank()}.npz"
    np.savez(path, **{name: torch.as_tensor(value).detach().numpy() for name, value in results.items()})
