"""Carries an optimizer's per-rank state through torch.distributed.checkpoint's get_state_dict().

That function keeps only "state" and "param_groups". So all other entries are stored as an option of the first parameter
group, in a tuple so that torch does not flatten them.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from ...errors import InvalidArgument
from ...runtime.torch_internals.checkpoint_callers import get_state_dict_options, is_in_set_state_dict
from ...runtime.torch_internals.checkpoint_planners import (
    BY_RANK,
    OPTIONAL,
    PARAMETERS,
    is_loaded,
    per_rank,
    world_position,
)

State = dict[str, Any]


def pack(state: State, parameters: Sequence[torch.Tensor] = (), *, has_own_state: bool = False) -> State:
    """Marks an optimizer's state as differing by rank, as per_rank() does, in a form that get_state_dict() keeps.

    parameters: given if both the parameters and the wrapped optimizer's state differ between ranks.
    has_own_state: the wrapped optimizer's state differs between ranks, but the parameters do not.
    """
    if (options := get_state_dict_options()) is None:
        return per_rank(state, parameters)
    flattens, is_sharded = getattr(options, "flatten_optimizer_state_dict", False), "state" not in state
    is_template = is_in_set_state_dict()  # With full_state_dict, it fills in what the loaded state lacks.
    if is_sharded and (flattens or is_template or options.full_state_dict):
        raise InvalidArgument(
            "ShardedOptimizer does not support the options full_state_dict and flatten_optimizer_state_dict; "
            "use optimizer.full_state_dict() and optimizer.load_state_dict()"
        )
    if flattens:  # That would repeat the entries for each parameter. Loading reports that they are missing.
        return state
    common = () if parameters or has_own_state else ("state", "param_groups")
    own = {key: value for key, value in state.items() if key not in common}
    entries = () if is_template else ({**own, PARAMETERS: list(parameters)},)
    groups = [dict(group) for group in state["param_groups"]]  # torch renames the parameters in place.
    groups[0]["pycoll"] = per_rank({"entries": entries, "rank": world_position()[0], OPTIONAL: not is_sharded})
    inner = {i: {} for group in groups for i in group["params"]} if is_sharded else dict(state["state"])
    return {"state": inner, "param_groups": groups}


def pack_optional(state: State, key: str) -> State:
    """Packs an optimizer's state so that torch can also load a checkpoint that lacks its extra entry `key`.

    The state is the same on all ranks.
    """
    if get_state_dict_options() is None:
        return {**state, key: per_rank({**state[key], OPTIONAL: True})}
    return pack(state)


def unpack_optional(state: State, key: str) -> Any:
    """Returns the entry `key` of a loaded state that pack_optional() has packed, or None."""
    entry: Any = state.get(key)
    return unpack(entry)[0] if is_loaded(entry) and isinstance(entry[BY_RANK], Mapping) else entry or None


def unpack(saved: Any) -> Any:
    """Undoes pack() or per_rank() after torch has loaded a checkpoint, and returns a list of the ranks' states.

    A state that has no per-rank entries is returned as a dict. Anything that was not packed is returned unchanged.
    """
    if is_loaded(saved) and isinstance(saved[BY_RANK], Mapping):
        return [state for (state,) in saved[BY_RANK].values()]
    match saved:
        case {"param_groups": [{"pycoll": {**option}, **first}, *others]} if BY_RANK not in saved:
            common = {**saved, "param_groups": [first, *others]}
        case _:
            return saved
    parts: list[Any] = unpack(option) if is_loaded(option) else [option]
    states = [{**common, **entries} for part in parts for entries in part.get("entries", ())]
    rank = world_position()[0]
    if states and states[0][PARAMETERS] and option.get("rank", rank) != rank:
        raise InvalidArgument(
            f"load_state_dict: rank {rank} got the state of rank {option['rank']}; ranks have different states, so "
            "each must save and load its own, without the options full_state_dict and broadcast_from_rank0"
        )
    return states or common
