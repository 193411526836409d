"""A script as one rank runs it, from its start or from its checkpoint."""

from contextlib import closing, nullcontext
from functools import partial

import torch

import pycoll

from .replica import Replica


def run_steps(script, comm, steps, folder):
    """Returns this rank's result. Loads from `folder` unless it starts at 0, and saves there unless the script ends."""
    replica = Replica(script, comm.rank, steps.start)
    workers = comm.split(None if script.has_dedicated_server and comm.rank == 0 else 0)
    checkpoint = (Snapshots if script.resume == "snapshot" else Files)(replica, workers, folder)
    if steps.start and script.loads_model_first:
        checkpoint.load_model()
    with workers or nullcontext(), _wrap(replica, comm) as replica.optimizer:
        if workers:
            replica.begin(steps.start)
            if steps.start:
                checkpoint.load()
            for step in steps:
                _step(replica, step, workers.rank)
            if steps.stop < script.steps:
                checkpoint.save(steps.stop)
            elif script.wrapper == "LocalSGD":
                replica.optimizer.synchronize()
        else:
            replica.optimizer.serve()
    return replica.result()


def _wrap(replica, comm):
    """A context that gives the wrapper, and closes it."""
    script, own = replica.script, set(replica.parameters())
    named = [(name, p) for name, p in replica.model.named_parameters() if script.names == "all" or p in own]
    workers = {"workers": range(1, comm.size)} if script.has_dedicated_server else {}
    wrapper = getattr(pycoll, script.wrapper)(
        replica.optimizer, script.names and named, comm, **script.arguments, **workers
    )
    return wrapper if script.wrapper == "PSOptimizer" else closing(wrapper)


def _step(replica, step, worker):
    script, optimizer = replica.script, replica.optimizer

    def closure():
        optimizer.zero_grad(script.set_to_none)
        for number, kind in enumerate(script.passes):
            with optimizer.no_sync() if kind == "no_sync" else nullcontext():
                loss = replica.backward(step, worker, number)
        replica.clip(step)
        return loss

    replica.change_layers(step)
    if script.has_closure:
        optimizer.step(closure)
    else:
        closure()
        optimizer.step()
    replica.decay_rates()


class Files:
    """A checkpoint of torch.save(). Only with local steps does each worker load a model of its own."""

    def __init__(self, replica, workers, folder):
        self.replica, self.script, self.workers, self.folder = replica, replica.script, workers, folder
        self.savers = self.script.ranks[0] - self.script.has_dedicated_server

    def save(self, step):
        optimizer, rank = self.replica.optimizer, self.workers.rank
        state = optimizer.full_state_dict() if self.script.resume == "full state" else optimizer.state_dict()
        torch.save(state, self.folder / f"optimizer-{rank}")
        torch.save(self.replica.model.state_dict(), self.folder / f"model-{rank}")

    def load_model(self):
        rank = self.workers.rank % self.savers if self.script.wrapper == "LocalSGD" else 0
        self.replica.model.load_state_dict(torch.load(self.folder / f"model-{rank}"))

    def load(self):
        if not self.script.loads_model_first or self.script.wrapper == "LocalSGD":  # Wrapping gave all rank 0's.
            self.load_model()
        states = [torch.load(self.folder / f"optimizer-{rank}") for rank in range(self.savers)]
        if self.script.resume != "all states":
            states = states[self.workers.rank if self.script.resume == "own state" else 0]
        self.replica.optimizer.load_state_dict(states)


class Snapshots:
    def __init__(self, replica, workers, folder):
        self.replica, self.open = replica, partial(pycoll.Snapshot, directory=folder, comm=workers)

    def save(self, step):
        with closing(self.open(self.replica.model, self.replica.optimizer)) as snapshot:
            snapshot.save(step)

    def load_model(self):
        """The model comes with the optimizer."""

    def load(self):
        with closing(self.open(self.replica.model, self.replica.optimizer)) as snapshot:
            assert snapshot.load() == self.replica.script.resume_at
