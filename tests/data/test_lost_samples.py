"""Ranks are lost and come under gradient accumulation: every sample counts once per epoch, whatever the loop's shape.

A parameter counts how often each sample's gradient was in a step.
"""

import os
import signal
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import pytest
from support.growing_training import run

torch = pytest.importorskip("torch")
from torch.utils.data import DataLoader  # noqa: E402

import pycoll  # noqa: E402
from pycoll.base.logger import log  # noqa: E402

COUNT, BATCH = 120, 12  # an epoch has 10 batches


def workers(count):
    """Each epoch starts them anew, and those of a fork server would import torch each time."""
    return {"num_workers": count, "multiprocessing_context": "fork" if count else None}


@dataclass
class Loop:
    """deaths: by rank, the pass before which it dies, from 1 on. grows: passes from one grow() to the next."""

    deaths: dict[int, int]
    passes: int = 3
    grows: int = 3
    workers: tuple[int, ...] = (0, 0, 0, 0)
    no_sync: bool = True
    steps_late: bool = False  # when the next batch has been taken
    handover: bool = True
    kind: Any = field(default=pycoll.DistributedOptimizer, repr=False)
    ranks: int = 3
    newcomers: int = 0

    def __call__(self, comm: pycoll.Communicator, me: int, _: Any) -> None:
        going, model = pycoll.ContinuingCommunicator(comm), torch.nn.ParameterList([torch.zeros(COUNT)])
        optimizer = self.kind(torch.optim.SGD(model, 1.0), comm=going, on_failure="continue")
        batches = pycoll.data.Batches(COUNT, BATCH, going)
        loader = DataLoader(torch.arange(COUNT), batch_sampler=batches, **workers(self.workers[me]))
        handover = pycoll.Handover(model, optimizer, batches, going) if self.handover else None
        size = self.ranks + self.newcomers - len(self.deaths)

        def weigh(inner: torch.optim.Optimizer, *_: Any) -> None:
            inner.param_groups[0]["lr"] = len(optimizer.members)  # which makes a sum of the mean

        def step() -> None:
            optimizer.step()
            optimizer.zero_grad()

        def grow(passes: int) -> int:
            if handover:
                return handover.grow(passes)
            batches.move(going.grow(), optimizer.members)
            return passes

        optimizer.register_step_pre_hook(weigh)
        passes = grow(0)
        while batches.epoch < 3 or going.size != size:
            for mine in loader:
                if self.steps_late and passes and passes % self.passes == 0:
                    step()
                passes += 1
                if self.deaths.get(me) == passes:
                    for worker in torch.multiprocessing.active_children():
                        worker.kill()
                    os.kill(os.getpid(), signal.SIGKILL)
                with optimizer.no_sync() if passes % self.passes or not self.no_sync else nullcontext():
                    model[0][mine].sum().backward()
                if passes % self.passes == 0 and not self.steps_late:
                    step()
                if passes % self.grows == 0:
                    grow(passes)
        step()
        assert (model[0].detach().round() == -batches.epoch).all(), (batches.epoch, model[0])


LOOPS = {
    **{f"pass {n}": Loop({2: n}) for n in (1, 4, 5, 6)},
    "the step averages": Loop({1: 5}, no_sync=False),
    "before an epoch's end": Loop({0: 10}),
    "behind an epoch's end": Loop({0: 12}),
    "in an epoch's last step": Loop({1: 9}, passes=5, grows=5),
    "a step of two epochs": Loop({1: 21}, passes=22, grows=22),
    "grow after each pass": Loop({2: 6}, grows=1),
    "grow every few steps": Loop({2: 5}, passes=2, grows=14),
    "two in a step": Loop({1: 4, 3: 6}, ranks=4),
    "two in a step, grow between": Loop({0: 5, 3: 6}, grows=1, ranks=4),
    "a late step": Loop({2: 5}, grows=1, steps_late=True),
    "sharded": Loop({2: 5}, kind=pycoll.ShardedOptimizer),
    "without a Handover": Loop({2: 12}, grows=6, handover=False),
    "prefetched": Loop({2: 2, 0: 5}, workers=(1, 1, 1, 1), ranks=4),
    "prefetched to the end": Loop({2: 8}, workers=(2, 1, 0)),
    "prefetched and delivered": Loop({2: 9}, passes=2, grows=2, workers=(1, 1, 1)),
    "prefetched, and a newcomer": Loop({}, workers=(1, 0, 1), ranks=2, newcomers=1),
    "a newcomer within a step": Loop({1: 8}, grows=1, newcomers=1),
}


@pytest.mark.sweep
@pytest.mark.parametrize("name", LOOPS)
def test_each_sample_counts_once_per_epoch(name: str) -> None:
    loop = LOOPS[name]
    run(loop.ranks, loop.newcomers, loop, lost=frozenset(loop.deaths))


def test_gradients_that_the_program_averages() -> None:
    """A torch optimizer tells of its steps only, and grow() is called after each pass."""

    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        going, model = pycoll.ContinuingCommunicator(comm), torch.nn.ParameterList([torch.zeros(COUNT)])
        optimizer, batches = torch.optim.SGD(model, 1.0), pycoll.data.Batches(COUNT, BATCH, going)
        handover = pycoll.Handover(model, optimizer, batches, going)
        for passes, mine in enumerate(batches, 1):
            if (me, passes) == (1, 6):
                os.kill(os.getpid(), signal.SIGKILL)
            model[0][mine].sum().backward()
            if passes % 3 == 0 or batches.state_dict()["epoch"]:
                going.allreduce(model[0].grad)
                optimizer.step()
                optimizer.zero_grad()
            handover.grow(passes)
        assert (model[0] == -1).all(), model[0]

    run(3, 0, body, lost=frozenset({1}))


@pytest.mark.parametrize("redistributes", ["nothing", "Handover", "move"])
@pytest.mark.parametrize("continues", ["communicator", "optimizer"])
def test_skipped_samples_cause_one_warning(continues: str, redistributes: str) -> None:
    def body(comm: pycoll.Communicator, me: int, _: Any) -> None:
        going, model = pycoll.ContinuingCommunicator(comm), torch.nn.ParameterList([torch.zeros(COUNT)])
        optimizer = pycoll.DistributedOptimizer(torch.optim.SGD(model, 1.0), comm=going, on_failure="continue")
        batches = pycoll.data.Batches(COUNT, BATCH, going)
        handover = pycoll.Handover(model, optimizer, batches, going) if redistributes == "Handover" else None
        with mock.patch.object(log, "warning", lambda text, *_: print(text)):
            for step, mine in enumerate(batches):
                if (me, step) == (0, 2):
                    os.kill(os.getpid(), signal.SIGKILL)
                if continues == "optimizer":
                    model[0][mine].sum().backward()
                    optimizer.step()
                else:
                    going.barrier()
                if handover and step % 5 == 0:
                    handover.grow(step)
                if redistributes == "move" and step % 5 == 0:
                    batches.move(going.grow())

    said = "".join(run(3, 0, body, lost=frozenset({0})))
    assert said.count("a lost rank's share of each batch is skipped") == (redistributes == "nothing")


def test_set_epoch_keeps_a_position_that_was_just_loaded() -> None:
    batches = pycoll.data.Batches(8, 4, pycoll.init(), shuffle=False)
    batches.load_state_dict({**batches.state_dict(), "epoch": 1, "done": 4})
    for wanted in ([[4, 5, 6, 7]], [[0, 1, 2, 3], [4, 5, 6, 7]]):
        batches.set_epoch(1)
        assert list(batches) == wanted


def test_a_loader_out_of_order_has_a_position_only_between_epochs() -> None:
    def body(comm: pycoll.Communicator) -> None:
        batches = pycoll.data.Batches(8, 2, comm)
        loader = iter(torch.utils.data.DataLoader(range(8), batch_sampler=batches, in_order=False, **workers(1)))
        next(loader)
        with pytest.raises(pycoll.InvalidArgument, match="pass in_order=True"):
            batches.state_dict()
        assert len(list(loader)) == 3 and batches.state_dict()["epoch"] == 1

    run(1, 0, lambda comm, *_: body(comm))


def test_set_epoch_keeps_what_is_due() -> None:
    batches = pycoll.data.Batches(8, 4, pycoll.init(), shuffle=False)
    batches.load_state_dict({**batches.state_dict(), "epoch": 1, "again": [5]})
    batches.set_epoch(1)
    assert list(batches) == [[0, 1, 2, 3], [4, 5, 6, 7], [5]]
