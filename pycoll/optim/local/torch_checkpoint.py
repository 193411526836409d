"""States that differ between ranks, in torch.distributed.checkpoint.

It keeps one rank's copy of equal keys, and loads only the keys and shapes of a fresh state. So it is shown one tuple,
which it pickles whole, under a key that names the rank. The tuple includes the rank's parameters, since the model's
entry in the checkpoint is a mixture of all sites'.
"""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch.utils import _pytree

from ...comm import Communicator
from ...errors import InvalidArgument
from ...torch_internals.checkpoint_callers import is_called_by_checkpoint, is_in_get_state_dict, keys_being_loaded
from .shards import local

State = dict[str, Any]
_PREFIX = "state_of_rank_"


class RankState(dict[str, Any]):
    """The "pycoll" entry of a state dict. It is an ordinary dict, except that torch's checkpoints see `packed`."""

    packed: State | None = None

    def items(self) -> Any:
        if self.packed and is_called_by_checkpoint():
            if not any(key.endswith("pycoll.steps") for key in keys_being_loaded()):
                return [(key, self.get(key, value)) for key, value in self.packed.items()]
            self.packed = None  # Layouts before 4 were saved entry by entry.
            for part in self.get("fragments", [self]):
                del part["resets"]
        return super().items()

    def __reduce_ex__(self, protocol: Any) -> Any:
        # torch.load accepts an OrderedDict under weights_only, but no call of dict.
        return OrderedDict, (), None, None, iter(super().items())

    def __deepcopy__(self, memo: dict[int, Any]) -> RankState:
        result = RankState(copy.deepcopy(dict(self), memo))
        result.packed = copy.deepcopy(self.packed, memo)
        return result


# Otherwise tree_map() would not look for tensors in it. The function is private before torch 2.2.
(getattr(_pytree, "register_pytree_node", None) or _pytree._register_pytree_node)(
    RankState,
    lambda state: (list(state.values()), list(state)),
    lambda values, keys: dict(zip(keys, values, strict=True)),
)


def pack(inner: State, own: State, parameters: Sequence[torch.Tensor], comm: Communicator) -> State:
    """Returns the state dict of a wrapper, given the wrapped optimizer's and its own."""
    # get_state_dict() renames parameters in place, so the containers are copied.
    whole = {**_pytree.tree_map(lambda leaf: leaf, inner), "pycoll": own}
    part = RankState(own)
    part.packed = {_key(comm): (whole, [local(parameter) for parameter in parameters])}
    if is_in_get_state_dict():  # It keeps nothing but "state" and "param_groups".
        inner["param_groups"][0]["pycoll"] = part.packed
    return {**inner, "pycoll": part}


def unpack(state: Any, parameters: Sequence[torch.Tensor], comm: Communicator) -> tuple[Any, list[torch.Tensor]]:
    """Returns this rank's state and parameter values if torch's checkpoints have loaded `state`; else it and none."""
    if not isinstance(state, Mapping):
        return state, []
    part, groups = state.get("pycoll"), state.get("param_groups")
    if part is None and isinstance(groups, list) and groups and isinstance(groups[0], Mapping):
        part = groups[0].get("pycoll")
    keys = [key for key in part if str(key).startswith(_PREFIX)] if isinstance(part, Mapping) else []
    if part is None or not keys:
        return state, []
    if keys != [_key(comm)]:
        raise InvalidArgument(
            f"load_state_dict: got {', '.join(keys)}, wanted {_key(comm)} alone; ranks have different states, so each "
            "must save and load its own, without the options full_state_dict and broadcast_from_rank0"
        )
    whole, values = part[keys[0]]
    got, wanted = ([list(local(tensor).shape) for tensor in each] for each in (values, parameters))
    if got != wanted:
        raise InvalidArgument(f"load_state_dict: {keys[0]} has parameters or shards of {got}, wanted {wanted}")
    return whole, values


def _key(comm: Communicator) -> str:
    if dist.is_available() and dist.is_initialized():
        return f"{_PREFIX}{dist.get_rank()}_of_{dist.get_world_size()}"
    return f"{_PREFIX}{comm.rank}_of_{comm.size}"
