"""Saves and loads the optimizer in a Trainer's checkpoint.

optimizer.pt and scheduler.pt are as Trainer writes them, so that it can resume without pycoll. Beside them each rank
writes pycoll-RANK-of-RANKS.pt: its residuals or its shard, or with a local-step optimizer all its state and parameters.
"""

import pickle
import re
from pathlib import Path
from typing import Any

import torch
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME

from ..base.checksums import check_zip
from ..base.migrations import lift_trainer
from ..errors import InvalidArgument
from ..optim.distributed import DistributedOptimizer, has_own_state
from ..optim.local.optimizer import LocalOptimizer
from ..optim.sharded import ShardedOptimizer
from ..runtime.messages.agreement import agreement
from ..training.state.checkpoint import warn_of_loss
from ..training.state.state_dicts import VERSION, Entries
from .replica import Replica

_CALLER = "resume_from_checkpoint"
_TORCH_KEYS = ("state", "param_groups")  # what torch's optimizers save


def save(folder: Path, replica: Replica, scheduler: Any) -> None:
    """Saves the optimizer and scheduler, and waits for all ranks, since Trainer deletes older checkpoints next.

    Collective.
    """
    comm, optimizer = replica.comm, replica.optimizer
    own = {"version": VERSION, "kind": type(optimizer).__name__, **replica.state_dict()}
    own["evaluation"] = replica.evaluations.last
    whole = optimizer.full_state_dict() if isinstance(optimizer, ShardedOptimizer) else own["optimizer"]
    if isinstance(optimizer, DistributedOptimizer) and not has_own_state(optimizer):  # The rest is equal on all ranks.
        own["optimizer"] = {key: value for key, value in own["optimizer"].items() if key not in _TORCH_KEYS}
    with agreement(comm, "saving a checkpoint"):
        folder.mkdir(parents=True, exist_ok=True)
        torch.save(own, _rank_path(folder, comm.rank, comm.size))
        if replica.args.should_save:
            if whole is not None:
                torch.save({key: whole[key] for key in _TORCH_KEYS}, folder / OPTIMIZER_NAME)
            torch.save(scheduler.state_dict(), folder / SCHEDULER_NAME)
            for path, ranks in _rank_files(folder).items():
                if ranks != comm.size:  # of an earlier run in the same folder
                    path.unlink(missing_ok=True)


def load(folder: Path, replica: Replica, scheduler: Any) -> None:
    """Loads what save() or a plain Trainer has written. If one rank fails, all raise. Collective."""
    optimizer = replica.optimizer
    with agreement(replica.comm, _CALLER) as facts:
        saved, is_whole = _read_rank_files(folder, replica)
        facts["the optimizer that saved the checkpoint"] = kind = saved[0].get("kind") if saved else None
    are_whole = all(replica.comm.allgather_object(is_whole))
    with agreement(replica.comm, _CALLER):
        if kind != type(optimizer).__name__:
            _load_plain_state(folder, replica, f"the state of a {kind}" if kind else "no state of pycoll's")
        elif are_whole or not isinstance(optimizer, ShardedOptimizer):
            _load_pycoll_state(folder, replica, saved)
        else:  # optimizer.pt has all that the missing shards had, except residuals.
            optimizer.load_state_dict(_read(folder / OPTIMIZER_NAME, replica))
            if "pycoll" in saved[0].part("optimizer").state:
                lack = f"lacks some ranks' files in {folder}, so the codecs' residuals start from zero"
                warn_of_loss("ShardedOptimizer", replica.comm.rank, lack)
        if (folder / SCHEDULER_NAME).exists():
            scheduler.load_state_dict(_read(folder / SCHEDULER_NAME, replica))


def _load_pycoll_state(folder: Path, replica: Replica, saved: list[Entries]) -> None:
    optimizer = replica.optimizer
    plain = _read(folder / OPTIMIZER_NAME, replica) if isinstance(optimizer, DistributedOptimizer) else {}
    states: Any = [{**plain, **each.part("optimizer").state} for each in saved]
    if isinstance(optimizer, LocalOptimizer):
        replica.load_parameters(dict(saved[replica.comm.rank % len(saved)].part("parameters").state))
        replica.evaluations.last = saved[0].wholes("evaluation", 1 << 63)
    optimizer.load_state_dict(states if len(states) > 1 else states[0])


def _load_plain_state(folder: Path, replica: Replica, found: str) -> None:
    optimizer, rank = replica.optimizer, replica.comm.rank
    caller, has_plain = type(optimizer).__name__, (folder / OPTIMIZER_NAME).exists()
    if has_plain:
        plain = _read(folder / OPTIMIZER_NAME, replica)
        (optimizer if isinstance(optimizer, ShardedOptimizer) else optimizer.optimizer).load_state_dict(plain)
    kept = "the model and the wrapped optimizer's state" if has_plain else "the model"
    warn_of_loss(caller, rank, f"finds {found} in {folder}, so it resumes with {kept} alone")


def _read_rank_files(folder: Path, replica: Replica) -> tuple[list[Entries], bool]:
    """Returns the ranks' saved states that this rank needs, and whether none of them is missing.

    It needs its own file if the world size is unchanged, and otherwise all files. Missing files, such as those of a
    lost host, are skipped. A rank whose own file is missing reads another rank's instead.
    """
    comm, counts = replica.comm, set(_rank_files(folder).values())
    if not counts:
        return [], True
    ranks = comm.size if comm.size in counts else max(counts)
    wanted = [comm.rank] if ranks == comm.size else range(ranks)
    existing = [rank for rank in range(ranks) if _rank_path(folder, rank, ranks).exists()]
    found = [rank for rank in wanted if rank in existing]
    saved = []
    for rank in found or existing[:1] or wanted:
        # Of other ranks' files only residuals, or parts of shards, are needed.
        state = _read(_rank_path(folder, rank, ranks), replica, mmap=rank != comm.rank % ranks)
        saved.append(Entries(_CALLER, lift_trainer(state), comm.rank).versioned())
    if isinstance(replica.optimizer, LocalOptimizer) and len(found) < len(wanted):
        lack = f"lacks some ranks' files in {folder}, so their steps since the last synchronization are lost"
        warn_of_loss(type(replica.optimizer).__name__, comm.rank, lack)
    return saved, len(found) == len(wanted)


def _rank_path(folder: Path, rank: int, ranks: int) -> Path:
    return folder / f"pycoll-{rank}-of-{ranks}.pt"


def _rank_files(folder: Path) -> dict[Path, int]:
    """Maps each rank's file in the folder to the world size that saved it."""
    matches = {path: re.fullmatch(r"pycoll-\d+-of-([1-9]\d*)\.pt", path.name) for path in folder.iterdir()}
    return {path: int(match[1]) for path, match in matches.items() if match}


def _read(path: Path, replica: Replica, *, mmap: bool = False) -> Any:
    try:
        with path.open("rb") as file:
            if file.read(1) != pickle.PROTO:  # torch's legacy format is a bare pickle, without checksums.
                check_zip(file)
        return torch.load(path, map_location="cpu", weights_only=True, mmap=mmap)
    except Exception as error:  # A damaged file raises many kinds.
        cause = "no such file" if isinstance(error, FileNotFoundError) else f"a {type(error).__name__} while reading it"
        cause += f": {error}" if type(error) is ValueError else ""
        raise InvalidArgument(f"{_CALLER}: rank {replica.comm.rank} wanted the state in {path}, got {cause}") from error
