"""The optimizers, beside torch's own over Gloo, or beside DistributedOptimizer where torch has none."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from harness.gloo import init_gloo
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer, ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import pycoll
from pycoll import Communicator
from sweep import models
from sweep.features import Act, Feature, feature

ROUND = 8  # steps between two averages of the weights
type Method = Callable[[nn.Module], tuple[nn.Module, Any]]  # It returns what the loop calls and what it steps.

start = init_gloo


def wrapped(wrapper: Any, **options: Any) -> Method:
    return lambda model: (model, wrapper(models.adam(model), model.named_parameters(), **options))


def ddp(model: nn.Module) -> tuple[nn.Module, Any]:
    return DistributedDataParallel(model), models.adam(model)


def zero(model: nn.Module) -> tuple[nn.Module, Any]:
    sharded = ZeroRedundancyOptimizer(list(model.parameters()), torch.optim.AdamW, lr=1e-4, fused=True)
    return DistributedDataParallel(model), sharded


def periodic(model: nn.Module) -> tuple[nn.Module, Any]:
    return model, PostLocalSGDOptimizer(models.adam(model), PeriodicModelAverager(ROUND))


def steps(
    own: Method, peer: Method, count: int, comm: Communicator, size: int, *, is_exact: bool
) -> Iterator[tuple[Act, Act]]:
    pair = models.network(size), models.network(size)
    trainers = own(pair[0]), peer(pair[1])
    first, second = (models.steps_of(comm, size, model, optimizer, count) for model, optimizer in trainers)
    yield first, second
    for _, optimizer in trainers:
        if close := getattr(optimizer, "close", None):
            close()
    models.check_training(comm, size, *pair, is_exact=is_exact)


def compared(name: str, own: Method, peer: tuple[str, Method], count: int = 1, *, is_exact: bool = False) -> Feature:
    acts = partial(steps, own, peer[1], count, is_exact=is_exact)
    return feature(name, peer[0], "parameters", models.SIZES, acts)


wrapper = partial(wrapped, pycoll.DistributedOptimizer)
DDP, WRAPPER = ("DDP on Gloo", ddp), ("`DistributedOptimizer`", wrapper())
PERIODIC = "torch's `PeriodicModelAverager`", periodic
FEATURES = [
    compared("`DistributedOptimizer`", wrapper(), DDP, is_exact=True),
    compared('with `codec="auto"`', wrapper(codec="auto"), DDP, ROUND),
    compared("with error reset", wrapper(error_reset=True), DDP, ROUND),
    compared("`ShardedOptimizer`", wrapped(pycoll.ShardedOptimizer), ("torch's ZeRO", zero), is_exact=True),
    compared("`LocalSGD`", wrapped(pycoll.LocalSGD, sync_every=ROUND), PERIODIC, ROUND),
    compared("`DiLoCo`", wrapped(pycoll.DiLoCo, sync_every=ROUND), PERIODIC, ROUND),
    compared("`SparseLoCo`", wrapped(pycoll.SparseLoCo, sync_every=ROUND), PERIODIC, ROUND),
    compared("`GossipOptimizer`", wrapped(pycoll.gossip.GossipOptimizer), WRAPPER),
    compared("`PSOptimizer`", wrapped(pycoll.PSOptimizer), WRAPPER, is_exact=True),
]
