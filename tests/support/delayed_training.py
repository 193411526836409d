"""A small network and its training with delay=1."""

import math

import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_

import pycoll


def numbers(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def network(width=8):
    net = nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width))
    for i, parameter in enumerate(net.parameters()):
        parameter.data.copy_(numbers(i, *parameter.shape) / math.sqrt(width))
    return net


def delayed(comm, net, kind=torch.optim.AdamW, **options):
    return pycoll.DistributedOptimizer(kind(net.parameters(), 0.02), net.named_parameters(), comm, delay=1, **options)


def loss_of(net, seed):
    x = numbers(100 + seed, 16, net[0].in_features)
    return (net(x) - x.sin()).square().mean()


def train(comm, net, optimizer, steps, *, clips=False):
    norms = []
    for step in steps:
        optimizer.zero_grad()
        loss_of(net, 10 * step + comm.rank).backward()
        norms += [float(clip_grad_norm_(net.parameters(), 0.1))] if clips else []
        optimizer.step()
    return norms


def weights(net):
    return nn.utils.parameters_to_vector(net.parameters()).detach()


def is_common(comm, tensor):
    return all(each.equal(tensor) for each in comm.allgather_object(tensor))
