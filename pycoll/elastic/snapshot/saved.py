"""A snapshot that is complete, and what each rank takes of it, also where there were more of them or fewer."""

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
    """Gives torch's reader the files that were checked, wherever they are."""

    def __init__(self, found: Found) -> None:
        self._found = found

    def create_stream(self, path: Any, mode: str) -> AbstractContextManager[IO[bytes]]:  # type: ignore[override]
        return self._found.content(Path(path).name)


class Saved:
    """A snapshot whose files are open."""

    def __init__(self, found: Found) -> None:
        self.ranks = found.manifest.ranks
        self._reader = FileSystemReader(found.path)
        self._reader.fs = _OpenFiles(found)
        self._metadata = self._reader.read_metadata()
        self._reader.set_up_storage_reader(self._metadata, True)
        self._table = self._metadata.state_dict_metadata

    def has(self, what: str) -> bool:
        return f"trees.{what}" in self._table

    def differences(self, what: str) -> set[str]:
        """The names of the tensors of `what` that were not the same on all ranks, and "" if its pickle was not."""
        names = {key.partition(".")[2] for key in self._table if re.match(r"rank\d+\.", key)}
        tensors = {name.removeprefix(f"{what}.") for name in names if name.startswith(f"{what}.")}
        return tensors | {""} if f"trees.{what}" in names else tensors

    def read(self, what: str, rank: int, prune: Prune = lambda state: state) -> Any:
        """What state_dict() of `what` gave on rank `rank` then, of which only what `prune` leaves is read."""
        tree = self._empty(f"trees.{what}", rank)
        self._fill(dict([tree]))
        names: dict[int, str] = {}
        kept = []  # an id holds as long as its tensor

        def empty(name: str, strides: tuple[int, ...]) -> torch.Tensor:
            key, tensor = self._empty(f"{what}.{name}", rank, strides)
            names[id(tensor)] = key
            kept.append(tensor)
            return tensor

        state = prune(rebuild(tree[1].numpy().tobytes(), empty))
        # A tensor without a name has come whole out of the pickle, as those do that were NumPy arrays.
        self._fill({names[id(tensor)]: tensor for tensor in take_apart(state)[1].values() if id(tensor) in names})
        return state

    def _empty(self, name: str, rank: int, strides: tuple[int, ...] | None = None) -> tuple[str, torch.Tensor]:
        """The key of a tensor, and memory for it, which costs nothing as long as it is not filled."""
        own = f"rank{rank}.{name}"
        key = own if own in self._table else name
        about = self._table[key]
        if strides is None:
            return key, torch.empty(about.size, dtype=about.properties.dtype)
        return key, torch.empty_strided(about.size, strides, dtype=about.properties.dtype)

    def _fill(self, tensors: dict[str, torch.Tensor]) -> None:
        planner = DefaultLoadPlanner()
        planner.set_up_planner(tensors, self._metadata, True)
        plan = planner.finish_plan(planner.create_global_plan([planner.create_local_plan()])[0])
        self._reader.read_data(plan, planner).wait()


def state_for(saved: Saved, what: str, thing: Any, rank: int, size: int) -> Any:
    """What `thing`, on rank `rank` of `size`, is to load: what the rank of that number saved.

    Where there were fewer, ranks take turns with what there is. What was divided over ranks is divided anew. Raises
    InvalidArgument for what cannot be; nothing is changed.
    """
    state = _state_for(saved, what, thing, rank, size)
    check_shards(what, state, thing, rank, size, saved.ranks)
    return state


def check_replicated(comm: Communicator, saved: Saved, things: Mapping[str, Any]) -> None:
    """Raises InvalidArgument if the number of ranks has changed and some state is each rank's own. Collective."""
    if saved.ranks == comm.size:
        return
    with agreement(comm, "Snapshot"):
        doubted = {what: thing for what, thing in things.items() if may_be_private(thing)}
        objects = {what: thing for what, thing in doubted.items() if not isinstance(thing, torch.nn.Module)}
        private = [what for what in objects if _state_differed(saved, what)]
        modules = [what for what in doubted if what not in objects and _parameters_differed(saved, what, things[what])]
        private += modules if modules and not _were_replicas(saved, things) else []
        # What one rank has saved cannot differ, so the objects have to show it as they are now.
        present = {what: digest(thing.state_dict()) for what, thing in objects.items() if saved.ranks == 1}
    every = comm.allgather_object(present)
    private += [what for what in present if any(each[what] != every[0][what] for each in every)]
    if private:
        raise InvalidArgument(
            f"Snapshot: each rank has its own state of '{private[0]}', so that of {saved.ranks} ranks does not load on "
            f"{comm.size}; resume on {saved.ranks}, or load with a Snapshot that lacks '{private[0]}'"
        )


def _state_differed(saved: Saved, what: str) -> bool:
    if not saved.differences(what):
        return False
    first = digest(saved.read(what, 0))
    return any(digest(saved.read(what, rank)) != first for rank in range(1, saved.ranks))


def _parameters_differed(saved: Saved, what: str, module: torch.nn.Module) -> bool:
    """Buffers do not count, as under DistributedDataParallel."""
    parameters = by_plain_name(name for name, _ in module.named_parameters(remove_duplicate=False))
    return not parameters.keys().isdisjoint(by_plain_name(saved.differences(what)))


def _were_replicas(saved: Saved, things: Mapping[str, Any]) -> bool:
    """Whether models differed only by local steps. A program that merely evaluates has no optimizer that tells."""
    if has_local_steps(things.values()):
        return True
    if isinstance(things.get("optimizer"), DataParallelOptimizer) or not saved.has("optimizer"):
        return False
    return "pycoll" in saved.read("optimizer", 0, list)


def _state_for(saved: Saved, what: str, thing: Any, rank: int, size: int) -> Any:
    own = rank % saved.ranks
    if isinstance(thing, PendingGradients) and saved.ranks != size:
        means: dict[int, torch.Tensor] = {}  # the step will take the mean over ranks, which has to stay what it was
        for r in range(saved.ranks):
            for i, gradient in saved.read(what, r).items():
                means[i] = means[i] + gradient / saved.ranks if i in means else gradient / saved.ranks
        return means
    if isinstance(thing, torch.nn.Module):
        return renamed(saved.read(what, own), thing.state_dict())
    if isinstance(thing, ModelFeedback):
        return [saved.read(what, r) for r in range(rank, saved.ranks, size) or [own]]
    if not isinstance(thing, torch.optim.Optimizer):
        return saved.read(what, own)
    if isinstance(thing, ShardedOptimizer):
        mine = thing.state_dict()["shards"]
        prune = partial(_overlapping, mine=mine, rank=rank, size=size)
        first = saved.read(what, 0, prune)
        if "shards" not in first:
            return first
        others = [saved.read(what, r, prune) for r in range(1, saved.ranks)]
        return [first, *others]
    state = saved.read(what, own)
    if "shards" in state:
        if "pycoll" in state:
            warn_of_loss(
                "Snapshot", rank, f"drops what the saved codecs had not sent: {type(thing).__name__} is not sharded"
            )
        return _joined([state if r == own else saved.read(what, r) for r in range(saved.ranks)], thing)
    if isinstance(thing, DistributedOptimizer) and "pycoll" in state and saved.ranks != size:
        return [saved.read(what, r, lambda state: _residuals(state, rank, size)) for r in range(saved.ranks)]
    if isinstance(thing, LocalOptimizer) and saved.ranks != size:  # the inner optimizer's state is needed of one only
        return [state if r == own else saved.read(what, r, lambda s: {**s, "state": {}}) for r in range(saved.ranks)]
    ours = state.get("pycoll", {})
    if ours and isinstance(thing, OptimizerWrapper):  # The optimizers of other systems know what they need.
        return from_snapshot(thing, state, [partial(saved.read, what, r) for r in range(saved.ranks)])
    owed = ours.get("residuals") or any(each["residual"] is not None for each in ours.get("fragments", ()))
    if owed and not isinstance(thing, OptimizerWrapper):
        warn_of_loss("Snapshot", rank, f"drops the saved residuals, because {type(thing).__name__} has no codec")
    return state


def _overlapping(state: Any, mine: Mapping[int, tuple[int, int, Any]], rank: int, size: int) -> Any:
    """Of a ShardedOptimizer's state, what has elements of this rank's parts, and the residuals that it takes over."""
    if "shards" not in state:
        return state
    if "pycoll" in state and state["rank"] % size != rank:
        state = {**state, "pycoll": {**state["pycoll"], "residuals": {}}}
    shards = {
        i: part for i, part in state["shards"].items() if i in mine and part[0] < mine[i][1] and mine[i][0] < part[1]
    }
    return {**state, "shards": shards}


def _residuals(state: Any, rank: int, size: int) -> Any:
    """Of a DistributedOptimizer's state, what `rank` takes over; that of rank 0 is needed for all the rest."""
    saved = state["pycoll"]
    if saved["rank"] == 0:
        return state
    if saved["rank"] % size != rank:
        saved = {**saved, "residuals": {}, "velocities": {}}
    return {"pycoll": saved}


def _joined(states: list[Any], optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """The state of an optimizer that is not sharded, from the parts of one that was."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    parts = by_parameter([state["shards"] for state in states])
    if any(i >= len(parameters) for i in parts):
        raise InvalidArgument(f"Snapshot: the optimizer has {len(parameters)} parameters, wanted {max(parts) + 1}")
    state = {i: assemble(own, Elements(parameters[i]), 0, parameters[i].numel()) for i, own in parts.items()}
    return {"state": state, "param_groups": states[0]["param_groups"]}
