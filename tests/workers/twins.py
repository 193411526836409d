"""A model whose gradients are given, trained by ranks, and its twin, trained by one process."""

import numpy as np
import torch
from support.cases import SIZE, comm
from torch import nn

import pycoll
from pycoll.runtime.messages.agreement import agreement

torch.set_num_threads(1)


def integers(shape, seed, low=-3, high=4, dtype=torch.float64):
    return torch.from_numpy(np.random.default_rng(seed).integers(low, high, shape)).to(dtype)


class Free(nn.Module):
    """Parameters whose gradients are given: the loss is their inner product with constants.

    Small integers, so sums over ranks are exact in any order: whatever the optimizer makes of them, a single process
    must arrive at the same bits.
    """

    def __init__(self, shapes=((5, 3), (7,), (2, 2, 2)), dtype=torch.float32):
        super().__init__()
        self.p = nn.ParameterList([nn.Parameter(integers(s, 100 + i, dtype=dtype)) for i, s in enumerate(shapes)])

    def constants(self, step, rank):
        return [integers(p.shape, (step, rank, i), dtype=p.dtype) * SIZE for i, p in enumerate(self.p)]

    def loss(self, step, rank, only=None):
        terms = [(p * c).sum() for p, c in zip(self.p, self.constants(step, rank), strict=True)]
        return sum(t for i, t in enumerate(terms) if only is None or i in only)

    def joined(self, step, **kwargs):  # what one process would minimise
        return sum(self.loss(step, rank, **kwargs) for rank in range(SIZE)) / SIZE


def pair(make, model=Free, **kwargs):
    """A distributed model and optimizer, and their single-process twins."""
    mine, reference = model(), model()
    optimizer = pycoll.DistributedOptimizer(make(mine.parameters()), mine.named_parameters(), **kwargs)
    return mine, optimizer, reference, make(reference.parameters())


def train(model, optimizer, loss, steps=4, set_to_none=True):
    for step in range(steps):
        optimizer.zero_grad(set_to_none=set_to_none)
        loss(step).backward()
        optimizer.step()


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.25, momentum=0.5, weight_decay=0.125)


def regression(dtype):
    model = nn.Linear(6, 3, dtype=dtype)
    with torch.no_grad():
        model.weight.copy_(integers(model.weight.shape, 1))
        model.bias.copy_(integers(model.bias.shape, 2))
    return model


def assert_equal(model, reference):
    """Bit for bit, parameter by parameter; and the ranks among themselves."""
    for (name, p), q in zip(model.named_parameters(), reference.parameters(), strict=True):
        assert torch.equal(p, q), f"{name}: {p} is not {q}"
    same_on_every_rank("parameters", *model.parameters())


def same_on_every_rank(what, *values):
    """Bit for bit."""
    with agreement(comm, what) as facts:
        facts.update((f"value {i}", value) for i, value in enumerate(values))
