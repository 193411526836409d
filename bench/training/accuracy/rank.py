"""One run of bench/run.py time_to_accuracy.

Time and bytes are taken from one evaluation to the next. Each interval begins at a barrier, so neither the evaluation
nor the wait for it counts. A local method is evaluated on the model of its last synchronization.
"""

import copy
import statistics
import time
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from harness import machine, training
from harness.hosts import bytes_sent
from torch import nn

import pycoll

from .contestants import Contestant
from .task import TARGET, Data, Task, accuracy, batches, build, digits

COMPUTE_STEPS = 15
WARMUP_ELEMENTS = 1 << 18  # They are summed before the clock starts, so that the connections are open.


def measure(contestant: Contestant, seed: int, task: Task, beyond: int, hosts: int, rate: str, timeout: float) -> Any:
    """The slowest rank's times and the mean of the ranks' bytes. Raises RunFailed."""
    ranks = training.run(range(hosts), partial(train, contestant, seed, digits(seed), task, beyond), timeout, rate)
    seconds, nbytes = (zip(*(rank[key] for rank in ranks), strict=True) for key in ("seconds", "bytes"))
    return {"contestant": contestant.name, "seed": seed, "rate": rate, "hosts": hosts, "time": machine.now()} | {
        "parameters": ranks[0]["parameters"],
        "ranks_agree": len({rank["weights"] for rank in ranks}) == 1,
        "compute_seconds": max(rank["compute"] for rank in ranks),
        "seconds": list(map(max, seconds)),
        "bytes": [round(statistics.mean(each)) for each in nbytes],
        "accuracies": ranks[0]["accuracies"],
    }


def optimizer_of(model: nn.Module, task: Task, adamw: float) -> torch.optim.Optimizer:
    if adamw:
        return torch.optim.AdamW(model.parameters(), lr=adamw, fused=True)
    return torch.optim.SGD(model.parameters(), lr=task.rate, momentum=task.momentum, fused=True)


def advance(model: nn.Module, optimizer: torch.optim.Optimizer, data: Data, rows: torch.Tensor) -> float:
    """Takes a step, and returns its seconds."""
    begin = time.perf_counter()
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(data.train_images[rows]), data.train_labels[rows]).backward()
    optimizer.step()
    return time.perf_counter() - begin


def wrap(contestant: Contestant, comm: pycoll.Communicator, model: nn.Module, optimizer: Any) -> tuple[nn.Module, Any]:
    """The model to call and the optimizer to step."""
    if contestant.library == "gloo":
        training.start_process_group("gloo")
        dist.all_reduce(torch.zeros(WARMUP_ELEMENTS))
        return training.ddp(model, contestant.how, **contestant.options), optimizer
    comm.allreduce(torch.zeros(WARMUP_ELEMENTS))
    options: dict[str, Any] = {"sync_every": contestant.agree} if contestant.local else {}
    if contestant.how:
        options["codec"] = getattr(pycoll, contestant.how)(**contestant.options)
    wrapper = getattr(pycoll, contestant.local or "DistributedOptimizer")
    return model, wrapper(optimizer, model.named_parameters(), comm, **options)


def train(contestant: Contestant, seed: int, data: Data, task: Task, beyond: int, rank: int) -> dict[str, Any]:
    """beyond: how many steps follow the one that reaches the target accuracy."""
    comm, model = pycoll.init(), build(seed)
    alone, rows = copy.deepcopy(model), torch.arange(task.batch // comm.size)
    optimizer = optimizer_of(alone, task, contestant.adamw)
    comm.barrier()
    compute = statistics.median(advance(alone, optimizer, data, rows) for _ in range(COMPUTE_STEPS))
    wrapped, optimizer = wrap(contestant, comm, model, optimizer_of(model, task, contestant.adamw))
    scale = contestant.adamw / task.rate if contestant.adamw else 1.0
    dealt = batches(len(data.train_images), task.batch, seed)
    seconds, nbytes, accuracies = [], [], []
    common, last = accuracy(model, data), task.steps
    for evaluated in range(task.every, task.steps + 1, task.every):
        comm.barrier()
        before, begin = bytes_sent(), time.perf_counter()
        for step in range(evaluated - task.every + 1, evaluated + 1):
            optimizer.param_groups[0]["lr"] = scale * task.rate_at(step)
            advance(wrapped, optimizer, data, next(dealt)[rank :: comm.size])
        seconds.append(time.perf_counter() - begin)
        nbytes.append(bytes_sent() - before)
        if rank == 0 and evaluated % contestant.agree == 0:
            common = accuracy(model, data)
        accuracies.append(comm.broadcast_object(common))
        if accuracies[-1] >= TARGET:
            last = min(last, evaluated + beyond)
        if evaluated >= last and evaluated % contestant.agree == 0:
            break
    comm.barrier()
    weights = list(model.parameters())
    result = {"seconds": seconds, "bytes": nbytes, "accuracies": accuracies, "compute": compute}
    return result | {"weights": training.checksum(weights), "parameters": sum(map(torch.numel, weights))}
