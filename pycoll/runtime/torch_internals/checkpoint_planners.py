"""Lets torch.distributed.checkpoint save and load a state dict that differs between ranks.

torch's planners keep only one rank's copy of each plain tensor, and load only the keys that a fresh state dict has. So
a dict that per_rank() has marked is saved as one object, under a key with its rank's number. Before loading, the dict's
keys are replaced by keys that the checkpoint has.
"""

import copy
import functools
import inspect
import sys
import warnings
from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch.distributed as dist

from ...base.logger import level_of_program
from ...base.threads import once
from . import unsupported

#: The key that marks a dict. In a loaded dict it is the only key, and has a tuple of one state for each rank read.
BY_RANK = "pycoll_by_rank"
PARAMETERS = "pycoll_parameters"  # In a loaded state, this key has the parameters that per_rank() was given.
OPTIONAL = "pycoll_optional"  # If this is true in a marked dict, a checkpoint that lacks the dict leaves it empty.


class _Parameters(list[Any]):
    """A list of parameters in a state dict. deepcopy copies it, but pickling (torch.save) and Snapshot leave it out."""

    def __repr__(self) -> str:
        return f"<{len(self)} parameters>"

    def __reduce_ex__(self, protocol: Any) -> Any:
        return OrderedDict, ()  # Under weights_only, torch.load accepts no call of list.

    def __deepcopy__(self, memo: dict[int, Any]) -> _Parameters:
        return _Parameters(copy.deepcopy(each, memo) for each in self)


def per_rank(state: dict[str, Any], parameters: Collection[Any] = ()) -> dict[str, Any]:
    """Returns a copy of a state dict with a marker that makes torch.distributed.checkpoint save it for each rank.

    After loading, training.state.checkpoint.states_of() extracts the ranks' states.

    parameters: this rank's model parameters, to be saved too. Pass them if they differ between ranks, since the
        checkpoint's own model entry is then a mixture of several ranks' parameters.
    """
    if planners := sys.modules.get("torch.distributed.checkpoint.default_planner"):  # It is slow to import.
        patch_planners(planners.DefaultSavePlanner, planners.DefaultLoadPlanner)
    return {**state, BY_RANK: _Parameters(parameters) or None}


def is_loaded(state: Any) -> bool:
    """Whether `state` is a dict from per_rank() into which a checkpoint has been loaded."""
    return isinstance(state, Mapping) and state.keys() == {BY_RANK}


@once
def patch_planners(saver: Any, loader: Any) -> None:
    """Patches set_up_planner() of a save and a load planner class, so that they handle dicts from per_rank()."""
    save: Any = getattr(saver, "set_up_planner", None)
    load: Any = getattr(loader, "set_up_planner", None)
    if not save or not load or list(inspect.signature(load).parameters)[1:3] != ["state_dict", "metadata"]:
        raise unsupported("patch the checkpoint planners", "torch.distributed.checkpoint would lose residuals")

    @functools.wraps(save)
    def set_up_saving(self: Any, state_dict: Any, *args: Any, **kwargs: Any) -> Any:
        return save(self, _keyed_by_rank(state_dict), *args, **kwargs)

    @functools.wraps(load)
    def set_up_loading(self: Any, state_dict: Any, metadata: Any = None, *args: Any, **kwargs: Any) -> Any:
        for prefix, state in list(_per_rank_dicts(state_dict)) if metadata else ():
            _prepare_for_load(state, prefix, metadata.state_dict_metadata)
        return load(self, state_dict, metadata, *args, **kwargs)

    saver.set_up_planner, loader.set_up_planner = set_up_saving, set_up_loading


def _per_rank_dicts(tree: Any, prefix: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields each dict from per_rank() in a nested state dict, with the prefix of its keys in a checkpoint."""
    if isinstance(tree, dict) and BY_RANK in tree:
        yield prefix, tree
    elif isinstance(tree, (dict, list)):
        for key, child in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _per_rank_dicts(child, f"{prefix}{key}.")


def _keyed_by_rank(tree: Any) -> Any:
    """Returns a nested state dict with each dict from per_rank() moved under a key with this rank's number.

    `tree` is not modified. Only the containers that hold such a dict are copied.
    """
    if is_loaded(tree):
        return tree
    if isinstance(tree, dict) and BY_RANK in tree:
        state = {**tree, BY_RANK: None, PARAMETERS: list(tree[BY_RANK] or ())}
        return {BY_RANK: {f"rank{world_position()[0]}": (state,)}}  # The planners do not look into tuples.
    if not any(_per_rank_dicts(tree)):
        return tree
    if isinstance(tree, list):
        return [_keyed_by_rank(child) for child in tree]
    return {key: _keyed_by_rank(child) for key, child in tree.items()}


def _prepare_for_load(state: dict[str, Any], prefix: str, keys: Collection[str]) -> None:
    """Rewrites a dict from per_rank() in place, so that its keys select the saved states for this rank to load.

    This rank loads the state of every saved rank r with r % world size == this rank. If there is no such r, because the
    job has grown, it loads one other rank's state.

    keys: all keys in the checkpoint.
    """
    (rank, ranks), start = world_position(), f"{prefix}{BY_RANK}.rank"
    if saved := sorted(int(key.removeprefix(start)) for key in keys if key.startswith(start)):
        wanted = [each for each in saved if each % ranks == rank] or [saved[rank % len(saved)]]
        state.clear()
        state[BY_RANK] = dict.fromkeys(f"rank{each}" for each in wanted)
        return
    # Layouts before 4 were saved entry by entry. If there is no entry at all, torch reports the missing keys.
    if (unread := {key for key in keys if key.startswith(prefix)}) or state.get(OPTIONAL):
        paths = {key.rsplit(".", cut)[0] for key in unread for cut in range(key.count(".") + 1)}
        del state[BY_RANK]
        kept = _only_saved(state, prefix, paths, unread)
        state.clear()
        state.update(kept)
    if unread:
        cause = f"{len(unread)} entries, such as '{min(unread)}', that were not saved by rank and that its state lacks"
        warnings.warn(f"load: rank {rank} drops {cause}", RuntimeWarning, level_of_program())


def _only_saved(tree: Any, prefix: str, paths: set[str], unread: set[str]) -> Any:
    """Returns `tree` with only the entries that the checkpoint has, and removes their keys from `unread`.

    paths: the checkpoint's keys and their prefixes. Empty dicts are kept too, since they have no key in a checkpoint.
    """
    unread.discard(prefix[:-1])
    if isinstance(tree, list):
        return [_only_saved(child, f"{prefix}{i}.", paths, unread) for i, child in enumerate(tree)]
    if not isinstance(tree, dict):
        return tree
    kept = [key for key, child in tree.items() if f"{prefix}{key}" in paths or (isinstance(child, dict) and not child)]
    return {key: _only_saved(tree[key], f"{prefix}{key}.", paths, unread) for key in kept}


def world_position() -> tuple[int, int]:
    """Returns this process's rank and the number of ranks, as torch.distributed.checkpoint sees them."""
    return (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
