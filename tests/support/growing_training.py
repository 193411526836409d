"""A training program that admits newcomers, and what starts its ranks."""

import importlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from support.launch import OVER, patience, run_group

torch = pytest.importorskip("torch")
import pycoll  # noqa: E402
from pycoll import gossip  # noqa: E402
from pycoll.elastic.handover import background_copy, handover, step_log  # noqa: E402, F401 - imported once, before ranks are forked
from pycoll.runtime.bootstrap.group import make_group  # noqa: E402
from pycoll.runtime.bootstrap.rendezvous import AloneRendezvous  # noqa: E402
from pycoll.runtime.environment.job_key import is_secure, job_key  # noqa: E402
from pycoll.runtime.environment.settings import Settings  # noqa: E402
from pycoll.training.gradients.auto import auto_codec  # noqa: E402

importlib.import_module("torch._dynamo")  # a process's first optimizer does, for seconds: once for all ranks


def outside(addresses: Sequence[str], transport: str) -> pycoll.Communicator:
    """What pycoll.init(wait=False) gives where PYCOLL_JOIN has these addresses."""
    settings = Settings(20, transport=OVER or transport, heartbeat=patience(OVER or transport), join=tuple(addresses))
    settings = replace(settings, key=job_key()) if is_secure() else settings
    comm = pycoll.Communicator(make_group(AloneRendezvous(), settings))
    comm._lineage.outside = True
    return comm


def run(
    old: int, new: int, body: Any, transport: str = "shm", lost: frozenset[int] = frozenset(), **options: Any
) -> list[str]:
    """body(comm, me, everybody) on `old` members and `new` processes that join them; `everybody` is a group of both."""

    def rank(everybody: pycoll.Communicator) -> None:
        part = everybody.split(0 if everybody.rank < old else None)
        addresses = [each for each in everybody.allgather_object(part.join_address if part else None) if each]
        body(part if part else outside(addresses, transport), everybody.rank, everybody)

    return run_group(old + new, rank, 60, transport=transport, **options, killed=lost)


class Program:
    """One for all: members and those who join run the same."""

    def __init__(self, comm: pycoll.Communicator, kind: Any, width: int = 300, **options: Any) -> None:
        if options.get("codec") == "auto":  # It is to choose error reset on any machine, and to log nothing.
            auto_codec.choose = lambda link, step, work, present: auto_codec.CHOICES[2 + work.allows_error_reset]
            auto_codec.AutoCodec.announce = lambda *_: None
        torch.manual_seed(comm._lineage.outside)  # what a newcomer has at first is no good
        self.model = torch.nn.Sequential(torch.nn.Linear(16, width), torch.nn.Tanh(), torch.nn.Linear(width, 4))
        self.model.register_buffer("statistics", torch.zeros(100))  # which each rank has its own of
        inner = torch.optim.AdamW(self.model.parameters(), 0.01)
        self.comm = pycoll.ContinuingCommunicator(comm)
        self.optimizer = kind(inner, self.model.named_parameters(), self.comm, on_failure="continue", **options)
        self.schedule = torch.optim.lr_scheduler.StepLR(inner, 5)
        self.batches = pycoll.data.Batches(120, 12, self.comm)
        self.handover = pycoll.Handover(self.model, self.optimizer, self.batches, self.comm, schedule=self.schedule)
        self.step = 0

    @property
    def members(self) -> list[int]:
        """As all ranks have them at this step. The communicator may have learnt of a loss on some ranks only."""
        return self.handover._members

    def train(self, size: int, more: int = 10, lost: int = -1) -> None:
        """Until there are so many ranks, without the lost one, and `more` steps after that."""
        self.train_until(lambda: len(self.members) == size and lost not in self.members, more)

    def train_until(self, reached: Callable[[], bool], more: int) -> None:
        self.step, last = self.handover.grow(self.step), 1 << 30
        while True:
            for mine in self.batches:
                if last > self.step and reached():
                    last = min(last, self.step + more)
                if self.step == last:
                    return
                x = torch.from_numpy(np.random.default_rng(mine).standard_normal((len(mine), 16), np.float32))
                self.optimizer.zero_grad()
                self.model(x).square().mean().backward()
                self.model.statistics += x.mean()
                self.optimizer.step()
                self.schedule.step()
                self.step = self.handover.grow(self.step + 1)

    def state(self) -> str:
        """Of what all ranks have in common."""
        if hasattr(self.optimizer, "average"):
            self.optimizer.average()
        elif isinstance(self.optimizer, (pycoll.DiLoCo, pycoll.SparseLoCo)):
            self.optimizer.synchronize()
        total = sum(p.detach().double().sum().item() for p in self.model.parameters())
        return f"{total!r} {self.schedule.last_epoch} {self.batches.state_dict()} {self.comm.members}"


KINDS: list[tuple[Any, dict[str, Any]]] = [
    (pycoll.DistributedOptimizer, {}),
    (pycoll.DistributedOptimizer, {"codec": pycoll.TopK(0.1)}),
    (pycoll.ShardedOptimizer, {}),
    (pycoll.DiLoCo, {"sync_every": 4}),
    (gossip.GossipOptimizer, {}),
    (pycoll.SparseLoCo, {"sync_every": 4, "delay": 2}),
    (pycoll.DistributedOptimizer, {"error_reset": True}),
    (pycoll.DistributedOptimizer, {"codec": "auto", "error_reset": True}),
]


def count_samples(counts: Any, optimizer: pycoll.DistributedOptimizer, mine: list[int]) -> None:
    """A step that takes one from the count of every sample that some rank has learnt from."""
    optimizer.zero_grad()
    counts[mine].sum().backward()
    optimizer.synchronize()
    counts.grad *= len(optimizer.members)
    optimizer.step()
