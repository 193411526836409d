"""Reads each rank's state from a complete snapshot, which another number of ranks may have written."""

import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import IO, Any

import torch
from torch.distributed.checkpoint import DefaultLoadPlanner, FileSystemReader
from torch.distributed.checkpoint.filesystem import FileSystem

from ...comm import Communicator
from ...errors import InvalidArgument
from ...optim import DistributedOptimizer, ShardedOptimizer
from ...optim.data_parallel import DataParallelOptimizer
from ...optim.local.optimizer import LocalOptimizer
from ...optim.sharding.state import by_parameter
from ...optim.sharding.state_parts import Elements, assemble
from ...optim.wrapper import OptimizerWrapper, from_snapshot
from ...runtime.messages.agreement import agreement
from ...training.gradients.attached import ModelFeedback
from ...training.state.checkpoint import warn_of_loss
from ...training.state.parameter_names import by_plain_name
from ..private_state import digest, has_local_steps, may_be_private
from ..state_tree import rebuild, take_apart
from .gradients import PendingGradients
from .loading import Found
from .model_state import check_shards, renamed

Prune = Callable[[Any], Any]


class _OpenFiles(FileSystem):
    """A file system for torch's checkpoint reader that serves the verified files in `found`, whatever their folders."""

    def __init__(self, found: Found) -> None:
        self._found = found

    def create_stream(self, path: Any, mode: str) -> AbstractContextManager[IO[bytes]]:  # type: ignore[override]
        return self._found.content(Path(path).name)


class Saved:
    """Reads the state dicts that each rank saved, from the open files of a snapshot."""

    def __init__(self, found: Found) -> None:
        self.ranks = found.manifest.ranks
        self._reader = FileSystemReader(found.path)
        self._reader.fs = _OpenFiles(found)
        self._metadata = self._reader.read_metadata()
        self._reader.set_up_storage_reader(self._metadata, True)
        self._tensor_metadata = self._metadata.state_dict_metadata

    def has(self, object_name: str) -> bool:
        return f"trees.{object_name}" in self._tensor_metadata

    def differences(self, object_name: str) -> set[str]:
        """Returns the names of an object's tensors that differed between the ranks that saved it.

        The set also contains "" if the non-tensor part of the object's state differed.
        """
        names = {key.partition(".")[2] for key in self._tensor_metadata if re.match(r"rank\d+\.", key)}
        tensors = {name.removeprefix(f"{object_name}.") for name in names if name.startswith(f"{object_name}.")}
        return tensors | {""} if f"trees.{object_name}" in names else tensors

    def read(self, object_name: str, rank: int, prune: Prune = lambda state: state) -> Any:
        """Returns the state dict that rank `rank` saved for an object.

        prune: gets the state dict with uninitialized tensors, and returns the part to keep. Only that part's tensors
            are read.
        """
        tree = self._allocate_tensor(f"trees.{object_name}", rank)
        self._read_into(dict([tree]))
        names: dict[int, str] = {}
        kept = []  # An id is unique only while its tensor is alive.

        def empty(name: str, strides: tuple[int, ...]) -> torch.Tensor:
            key, tensor = self._allocate_tensor(f"{object_name}.{name}", rank, strides)
            names[id(tensor)] = key
            kept.append(tensor)
            return tensor

        state = prune(rebuild(tree[1].numpy().tobytes(), empty))
        # A tensor without a name was stored in the pickle itself, as NumPy arrays are.
        self._read_into({names[id(tensor)]: tensor for tensor in take_apart(state)[1].values() if id(tensor) in names})
        return state

    def _allocate_tensor(
        self, name: str, rank: int, strides: tuple[int, ...] | None = None
    ) -> tuple[str, torch.Tensor]:
        """Returns the checkpoint key of `rank`'s tensor `name`, and an uninitialized tensor to read it into.

        The tensor's pages take no memory until they are written.
        """
        own = f"rank{rank}.{name}"
        key = own if own in self._tensor_metadata else name
        metadata = self._tensor_metadata[key]
        if strides is None:
            return key, torch.empty(metadata.size, dtype=metadata.properties.dtype)
        return key, torch.empty_strided(metadata.size, strides, dtype=metadata.properties.dtype)

    def _read_into(self, tensors: dict[str, torch.Tensor]) -> None:
        planner = DefaultLoadPlanner()
        planner.set_up_planner(tensors, self._metadata, True)
        plan = planner.finish_plan(planner.create_global_plan([planner.create_local_plan()])[0])
        self._reader.read_data(plan, planner).wait()


def state_for(saved: Saved, object_name: str, stateful: Any, rank: int, size: int) -> Any:
    """Returns the saved state that the object `stateful` must load on rank `rank` of `size`. Changes nothing.

    That is normally what the same rank saved. If fewer ranks saved, their states are assigned round-robin. A sharded
    optimizer's state is resharded. Raises InvalidArgument if the saved state cannot be adapted, as when DTensors were
    sharded differently.
    """
    state = _state_for(saved, object_name, stateful, rank, size)
    check_shards(object_name, state, stateful, rank, size, saved.ranks)
    return state


def check_replicated(comm: Communicator, saved: Saved, objects_by_name: Mapping[str, Any]) -> None:
    """Raises InvalidArgument if the number of ranks has changed and an object's state is rank-specific. Collective."""
    if saved.ranks == comm.size:
        return
    with agreement(comm, "Snapshot"):
        candidates = {
            object_name: stateful for object_name, stateful in objects_by_name.items() if may_be_private(stateful)
        }
        objects = {
            object_name: stateful
            for object_name, stateful in candidates.items()
            if not isinstance(stateful, torch.nn.Module)
        }
        private = [object_name for object_name in objects if _state_differed(saved, object_name)]
        modules = [
            object_name
            for object_name in candidates
            if object_name not in objects and _parameters_differed(saved, object_name, objects_by_name[object_name])
        ]
        private += modules if modules and not _differed_by_local_steps(saved, objects_by_name) else []
        # A snapshot of one rank shows no differences, so the live objects are compared instead.
        present = {
            object_name: digest(stateful.state_dict()) for object_name, stateful in objects.items() if saved.ranks == 1
        }
    gathered = comm.allgather_object(present)
    private += [
        object_name
        for object_name in present
        if any(each[object_name] != gathered[0][object_name] for each in gathered)
    ]
    if private:
        raise InvalidArgument(
            f"Snapshot: each rank has its own state of '{private[0]}', so that of {saved.ranks} ranks does not load on "
            f"{comm.size}; resume on {saved.ranks}, or load with a Snapshot that lacks '{private[0]}'"
        )


def _state_differed(saved: Saved, object_name: str) -> bool:
    if not saved.differences(object_name):
        return False
    first = digest(saved.read(object_name, 0))
    return any(digest(saved.read(object_name, rank)) != first for rank in range(1, saved.ranks))


def _parameters_differed(saved: Saved, object_name: str, module: torch.nn.Module) -> bool:
    """Whether a module's parameters differed between ranks. Buffers do not count, as under DistributedDataParallel."""
    parameters = by_plain_name(name for name, _ in module.named_parameters(remove_duplicate=False))
    return not parameters.keys().isdisjoint(by_plain_name(saved.differences(object_name)))


def _differed_by_local_steps(saved: Saved, objects_by_name: Mapping[str, Any]) -> bool:
    """Returns whether the ranks' saved models differed only because of local steps, as under local SGD.

    A program that only evaluates passes no optimizer with local steps, so the answer then comes from the saved
    optimizer state.
    """
    if has_local_steps(objects_by_name.values()):
        return True
    if isinstance(objects_by_name.get("optimizer"), DataParallelOptimizer) or not saved.has("optimizer"):
        return False
    return "pycoll" in saved.read("optimizer", 0, list)


def _state_for(saved: Saved, object_name: str, stateful: Any, rank: int, size: int) -> Any:
    own = rank % saved.ranks
    if isinstance(stateful, PendingGradients) and saved.ranks != size:
        means: dict[int, torch.Tensor] = {}  # The step will average over ranks, and that mean must not change.
        for r in range(saved.ranks):
            for i, gradient in saved.read(object_name, r).items():
                means[i] = means[i] + gradient / saved.ranks if i in means else gradient / saved.ranks
        return means
    if isinstance(stateful, torch.nn.Module):
        return renamed(saved.read(object_name, own), stateful.state_dict())
    if isinstance(stateful, ModelFeedback):
        return [saved.read(object_name, r) for r in range(rank, saved.ranks, size) or [own]]
    if not isinstance(stateful, torch.optim.Optimizer):
        return saved.read(object_name, own)
    if isinstance(stateful, ShardedOptimizer):
        own_shards = stateful.state_dict()["shards"]
        prune = partial(_prune_to_overlapping_shards, own_shards=own_shards, rank=rank, size=size)
        first = saved.read(object_name, 0, prune)
        if "shards" not in first:
            return first
        others = [saved.read(object_name, r, prune) for r in range(1, saved.ranks)]
        return [first, *others]
    state = saved.read(object_name, own)
    if "shards" in state:
        if "pycoll" in state:
            warn_of_loss(
                "Snapshot", rank, f"drops what the saved codecs had not sent: {type(stateful).__name__} is not sharded"
            )
        return _unsharded_state(
            [state if r == own else saved.read(object_name, r) for r in range(saved.ranks)], stateful
        )
    if isinstance(stateful, DistributedOptimizer) and "pycoll" in state and saved.ranks != size:
        return [
            saved.read(object_name, r, lambda state: _prune_to_inherited_residuals(state, rank, size))
            for r in range(saved.ranks)
        ]
    if isinstance(stateful, LocalOptimizer) and saved.ranks != size:  # Only one rank's inner optimizer state is needed.
        return [
            state if r == own else saved.read(object_name, r, lambda s: {**s, "state": {}}) for r in range(saved.ranks)
        ]
    ours = state.get("pycoll", {})
    if ours and isinstance(stateful, OptimizerWrapper):  # The optimizers of other systems know what they need.
        return from_snapshot(stateful, state, [partial(saved.read, object_name, r) for r in range(saved.ranks)])
    owed = ours.get("residuals") or any(each["residual"] is not None for each in ours.get("fragments", ()))
    if owed and not isinstance(stateful, OptimizerWrapper):
        warn_of_loss("Snapshot", rank, f"drops the saved residuals, because {type(stateful).__name__} has no codec")
    return state


def _prune_to_overlapping_shards(
    state: Any, own_shards: Mapping[int, tuple[int, int, Any]], rank: int, size: int
) -> Any:
    """Prunes one rank's saved ShardedOptimizer state to the part that `rank` of `size` needs.

    That part is the shards that overlap `own_shards`, and the error-feedback residuals if `rank` takes them over.
    """
    if "shards" not in state:
        return state
    if "pycoll" in state and state["rank"] % size != rank:
        state = {**state, "pycoll": {**state["pycoll"], "residuals": {}}}
    shards = {
        i: part
        for i, part in state["shards"].items()
        if i in own_shards and part[0] < own_shards[i][1] and own_shards[i][0] < part[1]
    }
    return {**state, "shards": shards}


def _prune_to_inherited_residuals(state: Any, rank: int, size: int) -> Any:
    """Prunes one rank's saved DistributedOptimizer state to the error-feedback residuals that `rank` takes over.

    Rank 0's saved state is kept whole, since it supplies the rest of the optimizer's state.
    """
    saved = state["pycoll"]
    if saved["rank"] == 0:
        return state
    if saved["rank"] % size != rank:
        saved = {**saved, "residuals": {}, "velocities": {}}
    return {"pycoll": saved}


def _unsharded_state(states: list[Any], optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Assembles the state of an unsharded optimizer from the saved states of a sharded one."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    parts = by_parameter([state["shards"] for state in states])
    if any(i >= len(parameters) for i in parts):
        raise InvalidArgument(f"Snapshot: the optimizer has {len(parameters)} parameters, wanted {max(parts) + 1}")
    state = {i: assemble(own, Elements(parameters[i]), 0, parameters[i].numel()) for i, own in parts.items()}
    return {"state": state, "param_groups": states[0]["param_groups"]}
