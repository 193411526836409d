"""The samples that are folders of torch.distributed.checkpoint: those that torch writes, and snapshots."""

import shutil
from pathlib import Path
from typing import Any

import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import pycoll

from . import workloads
from .workloads import BEFORE, SITES, Training

BY_TORCH = ("distributed-topk", "sharded-codecs", "diloco", "localsgd", "hook", "fsdp", *SITES)
BY_TORCH += ("distributed-error-reset", "distributed-rotated", "distributed-scaled", "hook-scaled", "sharded-auto")
BY_TORCH += ("distributed-lowrank", "hook-lowrank")
#: By training, the name of its folder.
SNAPSHOTS = {"distributed-topk": "snapshots", "distributed-error-reset": "snapshots-error-reset"}
SNAPSHOTS |= {name: f"snapshots-{name}" for name in ("hook", "distributed-rotated", "distributed-scaled", *SITES)}
SNAPSHOTS |= {"distributed-lowrank": "snapshots-lowrank"}


def _state(name: str, training: Training) -> dict[str, Any]:
    parts = training.model, training.keeper
    return dict(zip(("model", "state"), get_state_dict(*parts) if name == "localsgd" else parts, strict=True))


def save(name: str, training: Training, comm: pycoll.Communicator, release: Path) -> None:
    dcp.save(_state(name, training), checkpoint_id=release / "torch-checkpoints" / name)
    if name in SNAPSHOTS:
        snapshot = workloads.snapshot(training, comm, release / SNAPSHOTS[name])
        snapshot.save(len(BEFORE))
        snapshot.close()


def from_torch(name: str, comm: pycoll.Communicator, release: Path) -> Training:
    training = Training(name, comm)
    state = _state(name, training)
    dcp.load(state, checkpoint_id=release / "torch-checkpoints" / name)
    if state["model"] is not training.model:
        set_state_dict(
            training.model, training.keeper, model_state_dict=state["model"], optim_state_dict=state["state"]
        )
    return training


def from_snapshot(name: str, comm: pycoll.Communicator, release: Path, scratch: Path) -> Training:
    copy = scratch / release.name / SNAPSHOTS[name]
    if comm.rank == 0:
        shutil.copytree(release / SNAPSHOTS[name], copy)  # A Snapshot writes to its folder.
    comm.barrier()
    training = Training(name, comm)
    snapshot = workloads.snapshot(training, comm, copy)
    assert snapshot.load() == len(BEFORE)
    snapshot.close()
    return training
