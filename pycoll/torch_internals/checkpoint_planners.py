"""Lets torch.distributed.checkpoint save and load a state dict that differs between ranks.

Its planners keep one rank's copy of each plain tensor, and load only the keys that a fresh state dict has. So a marked
dict is saved as one object under its rank's number, and is given the keys that the checkpoint has before it is loaded.
"""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Collection, Iterator
from typing import Any

import torch.distributed as dist

from ..deprecated import level_of_program
from . import warn_unsupported

#: None in a marked dict. In a loaded one it is the only key, and has a tuple of one state for each rank that was read.
BY_RANK = "pycoll_by_rank"


def per_rank(state: dict[str, Any]) -> dict[str, Any]:
    """Marks a state dict as this rank's own. optim.checkpoint.states_of() reads what loading makes of it."""
    if planners := sys.modules.get("torch.distributed.checkpoint.default_planner"):  # It is slow to import.
        patch_planners(planners.DefaultSavePlanner, planners.DefaultLoadPlanner)
    return {**state, BY_RANK: None}


@functools.cache
def patch_planners(saver: Any, loader: Any) -> None:
    """Wraps set_up_planner of these classes, once."""
    save: Any = getattr(saver, "set_up_planner", None)
    load: Any = getattr(loader, "set_up_planner", None)
    if not save or not load or list(inspect.signature(load).parameters)[1:3] != ["state_dict", "metadata"]:
        warn_unsupported("patch the checkpoint planners", "torch.distributed.checkpoint will lose residuals")
        return

    @functools.wraps(save)
    def set_up_saving(self: Any, state_dict: Any, *args: Any, **kwargs: Any) -> Any:
        return save(self, _keyed_by_rank(state_dict), *args, **kwargs)

    @functools.wraps(load)
    def set_up_loading(self: Any, state_dict: Any, metadata: Any = None, *args: Any, **kwargs: Any) -> Any:
        for prefix, state in list(_marked(state_dict)) if metadata else ():
            _request(state, prefix, metadata.state_dict_metadata)
        return load(self, state_dict, metadata, *args, **kwargs)

    saver.set_up_planner, loader.set_up_planner = set_up_saving, set_up_loading


def _is_marked(tree: Any) -> bool:
    return isinstance(tree, dict) and BY_RANK in tree and tree[BY_RANK] is None


def _marked(tree: Any, prefix: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """The marked dicts, each with the beginning of its keys in a checkpoint."""
    if _is_marked(tree):
        yield prefix, tree
    elif isinstance(tree, (dict, list)):
        for key, child in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from _marked(child, f"{prefix}{key}.")


def _keyed_by_rank(tree: Any) -> Any:
    """Copies only the containers that have a marked dict in them."""
    if _is_marked(tree):
        return {BY_RANK: {str(_position()[0]): (tree,)}}  # The planners do not look into tuples.
    if not any(_marked(tree)):
        return tree
    if isinstance(tree, list):
        return [_keyed_by_rank(child) for child in tree]
    return {key: _keyed_by_rank(child) for key, child in tree.items()}


def _request(state: dict[str, Any], prefix: str, keys: Collection[str]) -> None:
    """Changes a marked dict in place, so that it loads the states that this rank takes over, or else another's."""
    (rank, ranks), start = _position(), f"{prefix}{BY_RANK}."
    if saved := sorted(int(key.removeprefix(start)) for key in keys if key.startswith(start)):
        wanted = [each for each in saved if each % ranks == rank] or [saved[rank % len(saved)]]
        state.clear()
        state[BY_RANK] = dict.fromkeys(map(str, wanted))
    elif any(key.startswith(prefix) for key in keys):  # Otherwise torch reports the missing keys.
        _keep_saved(state, prefix, keys)
        cause = f"has only one copy of '{prefix[:-1]}' for all ranks, so this rank's residuals are lost"
        warnings.warn(f"load: rank {rank} got a checkpoint that {cause}", RuntimeWarning, level_of_program())


def _keep_saved(state: dict[str, Any], prefix: str, keys: Collection[str]) -> None:
    for key, child in list(state.items()):
        if isinstance(child, dict):
            _keep_saved(child, f"{prefix}{key}.", keys)
        elif not isinstance(child, list) and f"{prefix}{key}" not in keys:
            del state[key]


def _position() -> tuple[int, int]:
    return (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
