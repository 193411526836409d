"""One training run in two sites, each an emulated host with two ranks."""

import dataclasses
import tempfile
from typing import Any

import torch
from gpt.methods import LOCAL, Learner, Method, inner_optimizers, learner_of
from gpt.model import VOCABULARY
from gpt.text import Text
from gpt.training import Task, train
from harness import training
from harness.hosts import bytes_sent
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils._pytree import tree_leaves

import pycoll.torch

from .peers import Peer
from .runs import LINKS, Result, Run

HOSTS = (0, 0, 1, 1)  # of each rank
GLOO, CODEC = "hsdp-gloo", "hsdp"


def measure(run: Run, text: Text, task: Task, deadline: float) -> Result:
    """The fields of the run and of its Curve; for a local-step optimizer also "share" and "resumes"."""
    with tempfile.TemporaryDirectory() as folder:
        ranks = training.run(HOSTS, lambda _: _rank(run, text, task, folder), deadline, *LINKS[run.link])
    return dataclasses.asdict(run) | ranks[0]


def _rank(run: Run, text: Text, task: Task, folder: str) -> Result:
    comm, method = pycoll.init(), Method.parse(run.method)
    if method.name == "dense":
        learner = learner_of(comm, method, task.model(run.seed), run.lr)
    else:
        training.start_process_group("gloo" if method.name == GLOO else "pycoll")
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("site", "shard"))
        learner = _sharded(method, task.model(run.seed), run.lr, mesh)
    result = dataclasses.asdict(train(comm, learner, text, task, run.seed, run.stop, bytes_sent))
    if method.name in LOCAL:
        unsharded = learner_of(comm.split(comm.rank), method, task.model(run.seed), run.lr)
        _steps(comm, unsharded, task, range(1))
        unsharded.finish()
        result["share"] = max(comm.allgather_object(_state_bytes(learner))) / _state_bytes(unsharded)
        fresh = _sharded(method, task.model(run.seed + 1), run.lr, mesh)
        result["resumes"] = all(comm.allgather_object(_resumes(comm, learner, fresh, task, folder)))
    comm.barrier()
    comm.close()
    return result


def _sharded(method: Method, model: Any, lr: float, mesh: DeviceMesh) -> Learner:
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh["shard"] if method.name in LOCAL else mesh)
    if method.name in LOCAL:
        return learner_of(mesh["site"], method, model, lr)
    if method.name == CODEC:
        pycoll.torch.compress_fsdp(model, None, None, replica_codec=method.options.get("codec", "int4"))
    return Peer(model, inner_optimizers(method, model, lr))


def _resumes(comm: pycoll.Communicator, trained: Learner, fresh: Learner, task: Task, folder: str) -> bool:
    """Saves within a round. True if a new model and optimizer continue from there to the same bits."""
    _steps(comm, trained, task, range(3))
    for learner in (trained, fresh):
        snapshot = pycoll.Snapshot(learner.model, learner.optimizers[0], directory=folder, comm=comm)
        snapshot.save(3) if learner is trained else snapshot.load()
        snapshot.close()
        _steps(comm, learner, task, range(3, 12))
        learner.finish()
    return all(map(torch.equal, *(_local_tensors(each.model.state_dict()) for each in (trained, fresh)), strict=True))


def _steps(comm: pycoll.Communicator, learner: Learner, task: Task, steps: range) -> None:
    """Trains on random tokens."""
    (optimizer,) = learner.optimizers
    for step in steps:
        generator = torch.Generator().manual_seed(step * comm.size + comm.rank)
        optimizer.zero_grad()
        learner.model(torch.randint(VOCABULARY, (1, task.context + 1), generator=generator)).backward()
        optimizer.step()


def _state_bytes(learner: Learner) -> int:
    """Of this rank's parameters, and of the inner and outer optimizers' state."""
    states = [each.state_dict() for each in (learner.model, *learner.optimizers)]
    return sum(tensor.nbytes for tensor in _local_tensors(states))


def _local_tensors(state: Any) -> list[torch.Tensor]:
    tensors = {id(leaf): leaf for leaf in tree_leaves(state) if torch.is_tensor(leaf)}
    return [getattr(tensor, "to_local", tensor.detach)() for tensor in tensors.values()]
