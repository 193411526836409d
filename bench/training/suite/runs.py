"""One run of the training suite, on emulated hosts."""

import math
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import torch
from gpt.methods import LOCAL, Method
from harness import training
from harness.hosts import bytes_sent

import pycoll

from ..finetune.streaming_diloco import streaming_diloco
from .tasks import Task

DENSE, ALONE, LOCAL_SGD, ERROR_RESET = "dense", "alone", "local", "error_reset"
SHORTER, SHORTER_SHARE = "shorter", 0.7  # Dense training with this share of the steps shows what a step is worth.
LONGER, LONGER_SHARE = "longer", 1.5  # A codec with this share of the steps shows that it reaches the dense loss.
AUTO_CODECS = tuple(f"{DENSE} codec={codec}" for codec in ("int8", "int4", "elias:3", "elias:2"))
WITH_VECTORS = "vectors"  # Gradients are averaged, and the codec takes biases and small parameters too.
TWO_BITS, ROTATED, ONE_BIT = (f"{WITH_VECTORS} codec=elias:{bits}" for bits in (2, 1.7, 1))
LOW_RANK = f"{DENSE} codec=lowrank:0.5"
# This is DDP over Gloo with torch's hook, at the least rank that has half a bit, or at the rank after a colon.
TORCH_POWERSGD = "torch-powersgd"
# These take the steps of a round after a colon: a DDP script under PYCOLL_SYNC_EVERY, and torchft's Streaming DiLoCo.
SYNC_EVERY, TORCHFT = "sync-every", "torchft-diloco"
BATCH = "batch"  # "batch:B" trains one rank on as many examples as all ranks have, in batches of B.


def measure(task: Task, method: str, seed: int, timeout: float, each: int = 1) -> dict[str, Any]:
    """Returns the loss, the accuracy and the bytes that a host sent. Exits if a rank fails. each: ranks of a host.

    A method that ends like " rate=10mbit" runs on such links, and also returns its seconds. One that ends like
    " lr=0.5" takes that multiple of the task's learning rate.
    """
    method, _, rate = method.partition(" rate=")
    method, _, factor = method.partition(" lr=")
    task = replace(task, lr=task.lr * float(factor or 1))
    if method.startswith(BATCH):
        batch = int(method.partition(":")[2])
        task, method = replace(task, ranks=1, batch=batch, steps=task.steps * task.whole_batch // batch), DENSE
    elif method == SHORTER:
        task, method = replace(task, steps=round(SHORTER_SHARE * task.steps)), DENSE
    elif method.startswith(LONGER):
        task, method = replace(task, steps=round(LONGER_SHARE * task.steps)), method.replace(LONGER, DENSE)
    task.data()  # The ranks are forks, so they share the data and the first weights.
    torch.manual_seed(seed)
    model, ranks = task.model(), 1 if method == ALONE else task.ranks
    hosts = [rank // each for rank in range(ranks)]
    results = training.run(hosts, lambda _: _rank(task, model, method, seed, bool(rate)), timeout, rate or "none")
    traffic = {key: sum(result[key] for result in results) // ranks for key in ("bytes", "payload_bytes")}
    return training.agreed(results) | traffic


def _wrap(optimizer: torch.optim.Optimizer, method: str, comm: pycoll.Communicator) -> Any:
    name, _, codec = method.partition(" codec=")
    if name == WITH_VECTORS:
        how = pycoll.Compression(pycoll.codec.parse(codec), dense_below=0, dense_vectors=False)
        return pycoll.DistributedOptimizer(optimizer, comm=comm, codec=how)
    if name in (DENSE, ALONE, ERROR_RESET):
        return pycoll.DistributedOptimizer(optimizer, comm=comm, codec=codec or None, error_reset=name == ERROR_RESET)
    if method == LOCAL_SGD:
        # This sends about as many bytes as SparseLoCo's defaults.
        return pycoll.LocalSGD(optimizer, comm=comm, sync_every=128 // comm.size, codec="int4")
    parsed = Method.parse(method)
    return LOCAL[parsed.name](optimizer, comm=comm, **parsed.options)


def _rank_of_half_a_bit(trained: list[torch.nn.Parameter]) -> int:
    matrices = [each for each in trained if each.dim() > 1]
    sides = sum(len(each) + each[0].numel() for each in matrices)
    return math.ceil(0.5 * sum(each.numel() for each in matrices) / (32 * sides))


@contextmanager
def in_torch(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, method: str, *, is_warm: bool = False
) -> Iterator[torch.nn.Module]:
    """Yields what a script without pycoll's optimizers calls for its forward pass. Collective.

    is_warm: torch's hook sends neither the first weights nor its first gradients densely.
    """
    name, _, number = method.partition(":")
    if name == SYNC_EVERY:
        training.start_with(PYCOLL_SYNC_EVERY=number, MASTER_PORT=training.other_port())
        yield torch.nn.parallel.DistributedDataParallel(model)
        return
    training.start_process_group("gloo")
    if name == TORCHFT:
        with streaming_diloco(model, optimizer, int(number)):
            yield model
    else:
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        yield training.ddp(model, "powersgd", int(number or _rank_of_half_a_bit(trained)), is_warm=is_warm)


def _rank(task: Task, model: torch.nn.Module, method: str, seed: int, is_timed: bool) -> dict[str, Any]:
    comm, train = pycoll.init(), task.data().train
    batches = task.batches(comm.rank, seed)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    wrapped: list[Any] = []
    trainer, optimizers, stack = model, task.optimizers(model), ExitStack()
    if method.startswith((TORCH_POWERSGD, SYNC_EVERY, TORCHFT)):
        trainer = stack.enter_context(in_torch(model, optimizers[0], method))
    else:
        wrapped = optimizers = [_wrap(optimizer, method, comm) for optimizer in optimizers]

    def payload() -> int:
        return sum(optimizer.stats()["wire_bytes"] for optimizer in wrapped)

    model.train()
    comm.barrier()
    before = bytes_sent(), payload(), time.perf_counter()
    for step, (rows, factor) in enumerate(zip(batches, task.factors(comm.rank, seed), strict=True)):
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] = task.lr_at(step)
        task.step(trainer, optimizers, *(each[rows] * factor for each in train))
    for optimizer in wrapped if method.split()[0] not in (DENSE, ALONE, WITH_VECTORS, ERROR_RESET) else ():
        optimizer.synchronize()
    comm.barrier()
    result = {"bytes": bytes_sent() - before[0], "payload_bytes": payload() - before[1]}
    if is_timed:
        result |= {"seconds": time.perf_counter() - before[2]}
    stack.close()
    weights = 0 if method.startswith(TORCHFT) else training.checksum(trained)  # Its ranks keep their own models.
    result |= {"weights": weights, **(task.evaluate(model) if comm.rank == 0 else {})}
    comm.barrier()
    for optimizer in wrapped:
        optimizer.close()
    comm.close()
    return result
