"""A model whose gradients are given, trained with a codec by ranks, and without one by one process."""

import pickle

import numpy as np
import torch
from support.cases import RANK, SIZE, comm
from torch import nn
from workers.twins import same_on_every_rank

from pycoll import DistributedOptimizer
from pycoll.codec import TopK

torch.set_num_threads(1)
EXACT_TOPK = TopK(0.02, exact=True)
SHAPES = {"first": (64, 32), "bias": (2000,), "small": (5, 3), "second": (40, 50), "scale": ()}
COMPRESSED = {"first", "second"}


class Given(nn.Module):
    """Parameters whose gradients are given: two matrices that are compressed, and three parameters that stay dense."""

    def __init__(self, dtype=torch.float32):
        super().__init__()
        for name, shape in SHAPES.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape, dtype=dtype)))

    def loss(self, step, rank, only=None, of=None):
        gradients = (of or normal)(step, rank)
        return sum(
            (p * gradients[n].to(p.dtype)).sum() for n, p in self.named_parameters() if only is None or n in only
        )


def normal(step, rank):
    random = np.random.default_rng([step, rank])
    return {n: torch.from_numpy(np.asarray(random.standard_normal(s, np.float32))) for n, s in SHAPES.items()}


def integers(step, rank):
    """Small multiples of the number of ranks: sums and means are exact in any order."""
    random = np.random.default_rng([step, rank])
    return {
        n: torch.from_numpy(np.asarray(random.integers(-3, 4, s) * float(SIZE), np.float32)) for n, s in SHAPES.items()
    }


def mean_loss(model, step, of=integers, **only):
    """What one process would minimise."""
    return sum(model.loss(step, rank, of=of, **only) for rank in range(SIZE)) / SIZE


def build(codec, *, model=None, lr=0.5, on=comm, **kwargs):
    model = model or Given()
    inner = torch.optim.SGD(model.parameters(), lr=lr)
    return model, DistributedOptimizer(inner, model.named_parameters(), comm=on, codec=codec, **kwargs)


def run(model, optimizer, steps, rank=RANK, of=normal):
    for step in steps:
        optimizer.zero_grad()
        model.loss(step, rank, of=of).backward()
        optimizer.step()


def plainly(steps, momentum=0.0, lr=0.5, of=integers):
    """The same by one process."""
    model = Given()
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=momentum)
    for step in steps:
        optimizer.zero_grad()
        mean_loss(model, step, of).backward()
        optimizer.step()
    return model


def assert_equal(model, reference, what=""):
    for (name, p), q in zip(model.named_parameters(), reference.parameters(), strict=True):
        assert torch.equal(p, q), f"{what}: {name}: worst {(p - q).abs().max()}"


def everyones(x):
    """Any object of every rank."""
    data = np.frombuffer(pickle.dumps(x), np.uint8).copy()
    counts = comm.allgather(np.array([data.size])).tolist()
    out = np.empty(sum(counts), np.uint8)
    comm.allgather(data, out, counts=counts)
    ends = np.cumsum(counts)
    return [pickle.loads(out[end - n : end].tobytes()) for end, n in zip(ends, counts, strict=True)]


def ranks_agree(model, what=""):
    same_on_every_rank(f"parameters {what}", *model.parameters())


def residuals(optimizer):
    return optimizer.state_dict()["pycoll"]["residuals"]


def totals(states, key="residuals"):
    """Sum over ranks, by parameter name."""
    return {n: sum(state["pycoll"][key][n].double() for state in states) for n in states[0]["pycoll"][key]}
