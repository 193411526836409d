"""Adapts a saved state to a model that is wrapped or sharded differently than when it was saved."""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils._pytree import tree_flatten

from ...errors import InvalidArgument
from ...optim.local.shards import is_dtensor
from ...runtime.torch_internals.fsdp import set_mesh
from ...training.state.parameter_names import by_plain_name, match_names
from ..state_tree import parameters_of


def renamed(state: Any, own: Mapping[str, Any]) -> Any:
    """Returns a saved state dict with the keys of `own`, which is the live module's state dict.

    The prefixes of DDP and torch.compile are added or removed as needed.
    """
    if not isinstance(state, Mapping) or state.keys() == own.keys():
        return state
    if not all(isinstance(name, str) for name in (*state, *own)):
        return state
    names = match_names(state, own)
    result: Any = OrderedDict((names.get(name, name), value) for name, value in state.items())
    # Modules read their versions here. A wrapper has the plain name of what it wraps, so pairs begin innermost.
    versions, ours = getattr(state, "_metadata", {}), by_plain_name(getattr(own, "_metadata", {}))
    result._metadata = {
        new: versions[old]
        for plain, saved in by_plain_name(versions).items()
        for old, new in zip(reversed(saved), reversed(ours.get(plain, [])), strict=False)
    }
    return result


def move_to_live_meshes(states: Mapping[str, Any], objects: Mapping[str, Any]) -> None:
    """Replaces the DeviceMesh of each DTensor in the saved `states` with the equal mesh that the live `objects` use.

    A mesh that another version of torch has pickled may not work.
    """

    def key(mesh: Any) -> str:
        return repr((mesh.mesh.tolist(), mesh.mesh_dim_names))

    sharded = [objects[name] for name, state in states.items() if _dtensors_in(state)]
    own = [parameters_of(each) if isinstance(each, torch.optim.Optimizer) else each.state_dict() for each in sharded]
    live = {key(mesh): mesh for mesh in {tensor.device_mesh for tensor in _dtensors_in(own)}}
    for tensor in _dtensors_in(states):
        set_mesh(tensor, live.get(key(tensor.device_mesh), tensor.device_mesh))


def _dtensors_in(state: Any) -> list[Any]:
    return list(filter(is_dtensor, tree_flatten(state)[0]))


def check_shards(object_name: str, state: Any, stateful: Any, rank: int, size: int, saved_ranks: int) -> None:
    """Raises InvalidArgument unless the DTensors in the saved `state` are sharded like those of the live `stateful`.

    A rank reads only the shard that it saved, so DTensors cannot be resharded.
    """
    advice = "torch.distributed.checkpoint can reshard"
    for tensor in _dtensors_in(state):
        if rank >= saved_ranks or tensor.device_mesh.mesh.max() >= size:
            raise InvalidArgument(
                f"Snapshot: rank {rank} got DTensors (fully_shard?) of {saved_ranks} ranks for '{object_name}', "
                f"wanted those of {size}; {advice}"
            )
    for name, saved, own in _saved_and_live_tensors(state, stateful):
        if _describe_sharding(saved) != _describe_sharding(own):
            raise InvalidArgument(
                f"Snapshot: rank {rank} got {_describe_sharding(saved)} for '{object_name}.{name}', "
                f"wanted {_describe_sharding(own)}; {advice}"
            )


def _saved_and_live_tensors(state: Any, stateful: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yields the name of each saved tensor, the tensor, and the live tensor that it must be sharded like."""
    if not isinstance(state, Mapping):
        return
    if isinstance(stateful, torch.nn.Module):
        yield from ((name, state[name], own) for name, own in stateful.state_dict().items() if name in state)
    elif isinstance(stateful, torch.optim.Optimizer):
        for i, parameter in enumerate(parameters_of(stateful)):
            for key, saved in state.get("state", {}).get(i, {}).items():
                if torch.is_tensor(saved) and saved.dim() and saved.shape == parameter.shape:
                    yield f"state.{i}.{key}", saved, parameter


def _describe_sharding(tensor: Any) -> str:
    if not is_dtensor(tensor):
        return "a plain tensor"
    return f"a DTensor with {list(tensor.placements)} over ranks {tensor.device_mesh.mesh.tolist()}"
