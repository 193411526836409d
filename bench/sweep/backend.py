"""torch.distributed over pycoll, beside Gloo."""

from collections.abc import Iterator
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from harness.gloo import new_gloo_group
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import pycoll.torch  # noqa: F401  It registers the backend.
from pycoll import Communicator
from sweep import models
from sweep.arrays import ELEMENTS
from sweep.features import Act, feature, require

gloo = cache(new_gloo_group)


def start() -> None:
    dist.init_process_group("pycoll")


def groups() -> tuple[Any, Any]:
    return dist.group.WORLD, gloo()


def allreduce(comm: Communicator, size: int) -> Iterator[tuple[Act, Act]]:
    x = torch.randn(size, generator=torch.Generator().manual_seed(comm.rank))
    results = x.clone(), x.clone()

    def act(result: torch.Tensor, group: Any) -> Act:
        return lambda: dist.all_reduce(result.copy_(x), group=group)

    own, theirs = map(act, results, groups(), strict=True)
    yield own, theirs
    require(torch.allclose(*results, atol=1e-5), "the sum")


def objects(comm: Communicator, size: int) -> Iterator[tuple[Act, Act]]:
    sent = {f"key {i}": comm.rank + i / 2 for i in range(size)}
    results = [None] * comm.size, [None] * comm.size
    own, theirs = (
        partial(dist.all_gather_object, got, sent, each) for got, each in zip(results, groups(), strict=True)
    )
    yield own, theirs
    require(results[0] == results[1] and results[0][comm.rank] == sent, "an object")


def with_ddp(size: int, group: Any) -> torch.nn.Module:
    return DistributedDataParallel(models.network(size), process_group=group)


def with_fsdp(size: int, group: Any) -> torch.nn.Module:
    model, mesh = models.network(size), DeviceMesh.from_group(group, "cpu")
    for part in (*model[::2], model):
        fully_shard(part, mesh=mesh)
    return model


def trained(wrap: Any, comm: Communicator, size: int) -> Iterator[tuple[Act, Act]]:
    pair = [wrap(size, group) for group in groups()]
    own, theirs = (models.steps_of(comm, size, model, models.adam(model)) for model in pair)
    yield own, theirs
    models.check_training(comm, size, *pair, is_exact=True)


FEATURES = [
    feature("`dist.all_reduce`", "Gloo", "elements", ELEMENTS, allreduce),
    feature("`dist.all_gather_object`", "Gloo", "entries", (7, 7_000, 70_000), objects),
    feature("a DDP step", "Gloo", "parameters", models.SIZES, partial(trained, with_ddp)),
    feature("an FSDP2 step", "Gloo", "parameters", models.SIZES, partial(trained, with_fsdp)),
]
