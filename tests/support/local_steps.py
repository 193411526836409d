"""Runs DDP scripts that know nothing of pycoll under PYCOLL_SYNC_EVERY, on emulated hosts."""

import os

import torch
import torch._dynamo  # DDP imports it, which each forked rank would do anew.
import torch.distributed as dist
from torch import nn

import _pycoll_startup.torch

from .namespaces import run_on_hosts

EVERY = 4
_TRUTH = torch.randn(16, 4, generator=torch.Generator().manual_seed(0)) / 4


def run(places, body, every=EVERY, **variables):
    def rank_main(rank):
        os.environ.update(variables, GLOO_SOCKET_IFNAME="eth0", PYCOLL_SYNC_EVERY=str(every))
        _pycoll_startup.torch.register()
        dist.init_process_group("gloo")
        torch.manual_seed(0)
        body(rank)
        dist.barrier()

    run_on_hosts(places, rank_main)


def network(*, norm=False):
    return nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64) if norm else nn.Identity(), nn.Tanh(), nn.Linear(64, 4))


def loss_of(model, seed, count=32):
    x = torch.randn(count, 16, generator=torch.Generator().manual_seed(seed))
    return (model(x.to(next(model.parameters()).dtype)).float() - x @ _TRUTH).square().mean()


def train(model, optimizer, steps, after=lambda step: None):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, 1000 * dist.get_rank() + step).backward()
        optimizer.step()
        after(step)


def flat(tensors):
    return torch.cat([each.detach().flatten().float() for each in tensors])


def is_common(tensors):
    """Whether all ranks have these values."""
    own = flat(tensors)
    dist.all_gather(every := [torch.empty_like(own) for _ in range(dist.get_world_size())], own)
    return all(torch.equal(each, own) for each in every)
