"""One training run. All methods of a seed get the same first weights, tokens and schedule."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from .methods import Learner
from .model import GPT
from .text import Text, windows

CLIP = 1.0


@dataclass(frozen=True)
class Task:
    """batch: sequences a step, over all ranks. every: steps between evaluations, on `held_out` sequences."""

    width: int = 64
    layers: int = 2
    context: int = 64
    batch: int = 16
    steps: int = 2000
    every: int = 100
    held_out: int = 768

    def model(self, seed: int) -> GPT:
        torch.manual_seed(seed)
        return GPT(self.width, self.layers, self.context)

    def schedule(self, done: int) -> float:
        """The share of the learning rate: a warm-up of 5 % of the steps, and a cosine down to a tenth."""
        return min(1, (done + 1) / max(1, self.steps // 20)) * (0.55 + 0.45 * math.cos(math.pi * done / self.steps))


@dataclass
class Curve:
    """At each evaluation: what training has cost so far, and the held-out loss in nats a byte.

    seconds: of the slowest rank. sent: bytes of a rank, the mean over ranks, as the library counts them or None.
    carried: the same by another meter.
    """

    tokens: list[int] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)
    sent: list[int | None] = field(default_factory=list)
    carried: list[int] = field(default_factory=list)
    loss: list[float] = field(default_factory=list)


def train(
    comm: Any, learner: Learner, text: Text, task: Task, seed: int, stop: int = 0, meter: Callable[[], int] = int
) -> Curve:
    """Collective. The clock stands still in evaluations, and nothing travels meanwhile.

    stop: ends after that many steps of the schedule. meter: returns the bytes that this rank's host has sent.
    """
    schedulers = [torch.optim.lr_scheduler.LambdaLR(optimizer, task.schedule) for optimizer in learner.optimizers]
    random, curve, done, last = np.random.default_rng(seed), Curve(), 0, stop or task.steps
    first, seconds, carried = learner.sent(), 0.0, 0
    while done < last:
        comm.barrier()
        begin, metered = time.perf_counter(), meter()
        for _ in range(steps := min(task.every, last - done)):
            starts = random.integers(0, len(text.train) - task.context - 1, task.batch)
            for optimizer in learner.optimizers:
                optimizer.zero_grad()
            learner.model(windows(text.train, starts[comm.rank :: comm.size], task.context)).backward()
            learner.clip(CLIP)
            for each in (*learner.optimizers, *schedulers):
                each.step()
        done += steps
        if done == task.steps:
            learner.finish()
        with learner.common_model():
            took, sent = time.perf_counter() - begin, (learner.sent() or 0) - (first or 0)
            comm.barrier()  # What a rank has handed to its kernel may be on its way until the others have it.
            carried += meter() - metered
            loss = _held_out_loss(comm, learner.model, text, task)
        first = first if first is None else (learner.sent() or 0) - sent  # Sharded models communicate in evaluations.
        every = comm.allgather(np.array([took, sent, carried, loss])).reshape(comm.size, -1)
        seconds += float(every[:, 0].max())
        curve.tokens.append(done * task.batch * task.context)
        curve.seconds.append(seconds)
        curve.sent.append(None if first is None else round(every[:, 1].mean()))
        curve.carried.append(round(every[:, 2].mean()))
        curve.loss.append(float(every[:, 3].sum()))
    return curve


@torch.no_grad()
def _held_out_loss(comm: Any, model: torch.nn.Module, text: Text, task: Task) -> float:
    """This rank's share of the mean. All ranks call the model equally often, as a sharded one needs."""
    starts = np.linspace(0, len(text.held_out) - task.context - 2, task.held_out).astype(np.int64)
    rows = windows(text.held_out, starts[comm.rank :: comm.size], task.context)
    parts = rows.tensor_split(max(1, task.held_out // comm.size // 32))
    return sum(model(part).item() * len(part) for part in parts) / task.held_out
