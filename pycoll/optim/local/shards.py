"""Support for DTensor parameters, which are sharded inside a site and averaged, shard by shard, between sites.

A site is a group of ranks that together hold one copy of the model. All optimizer state is sharded as the parameters
are. Shards may be uneven, and unsharded parameters stay equal inside a site. An optimizer that is given no mesh finds
the ranks with the same shards itself.
"""

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from ...base.device_arrays import raise_version
from ...comm import Communicator, init
from ...errors import InvalidArgument


def is_dtensor(value: Any) -> bool:
    """Returns whether the value is a DTensor, without importing torch.distributed.tensor."""
    return isinstance(value, torch.Tensor) and hasattr(value, "device_mesh")


def is_mesh(value: Any) -> bool:
    """Returns whether the value is a DeviceMesh, without importing that class."""
    return isinstance(value, getattr(sys.modules.get("torch.distributed.device_mesh"), "DeviceMesh", ()))


def local(tensor: Any) -> torch.Tensor:
    """Returns a DTensor's local shard, or a plain tensor itself, detached and without a copy."""
    return getattr(tensor, "_local_tensor", tensor).detach()


def overwrite(tensor: Any, values: torch.Tensor) -> None:
    """Copies `values` into a tensor, or into a DTensor's local shard, so that autograd sees the write.

    A DTensor's version counter is separate from its shard's, so it is incremented too.
    """
    local(tensor).copy_(values)
    if is_dtensor(tensor):
        raise_version(tensor)


def sharding(tensor: Any) -> str:
    """Describes a DTensor's placements and mesh, which are the same on all ranks. Returns "" for a plain tensor."""
    return f" as {list(tensor.placements)} on a mesh of {list(tensor.device_mesh.shape)}" if is_dtensor(tensor) else ""


def position(parameters: Iterable[Any]) -> str:
    """Returns this rank's coordinates in the parameters' meshes. Ranks with equal positions hold the same shards."""
    meshes = dict.fromkeys(parameter.device_mesh for parameter in parameters if is_dtensor(parameter))
    return ", ".join(f"{list(mesh.get_coordinate() or ())} of {list(mesh.shape)}" for mesh in meshes)


def communicator_of(mesh: Any) -> Communicator:
    """Returns a new communicator of a DeviceMesh's ranks. Collective over the job; each rank passes its own mesh."""
    ranks = mesh.mesh.flatten().tolist()
    is_member = dist.get_rank() in ranks
    comm = init().split(min(ranks), ranks.index(dist.get_rank())) if is_member else init().split(None)
    if comm is None:
        raise InvalidArgument(f"comm is a DeviceMesh of ranks {ranks}, wanted one that has rank {dist.get_rank()}")
    return comm


def same_shards(caller: str, comm: Communicator, own: str) -> Communicator:
    """Returns a new communicator of the ranks of `comm` that hold the same shards as this rank. Collective.

    own: this rank's position().
    """
    if not own or comm.size == 1:
        return comm.dup()
    positions = comm.allgather_object(own)
    counts = set(Counter(positions).values())
    if len(counts) > 1 or counts == {1}:
        raise InvalidArgument(
            f"{caller}: ranks {comm.members} hold the shards {'; '.join(positions)}, wanted each shard once in each of "
            'several sites; call fully_shard(model, mesh=mesh["shard"]) with the ranks of one site alone, and pass '
            'mesh["site"] as comm'
        )
    part = comm.split(positions.index(own))
    assert part is not None
    return part


def by_replication(parameters: Sequence[Any]) -> list[list[torch.Tensor]]:
    """Groups parameters by the mesh dimensions that shard them, and omits groups whose shards are all empty.

    A codec encodes neighbouring elements together. If a replicated parameter shared a buffer with sharded ones, each
    rank would encode its copy differently, and the copies would drift apart.
    """
    groups: dict[object, list[torch.Tensor]] = {}
    for parameter in parameters:
        dims = tuple(i for i, each in enumerate(getattr(parameter, "placements", ())) if hasattr(each, "dim"))
        groups.setdefault((parameter.device_mesh, dims) if dims else None, []).append(parameter)
    return [group for key, group in groups.items() if key is None or any(local(p).numel() for p in group)]


def move_state_to_own_mesh(optimizer: torch.optim.Optimizer) -> None:
    """Puts loaded DTensor state on its parameter's mesh, since state from another model replica names other ranks."""
    for parameter, state in optimizer.state.items():
        if mesh := getattr(parameter, "device_mesh", None):
            for key, value in state.items():
                if is_dtensor(value):
                    layout = {"shape": value.shape, "stride": value.stride()}
                    state[key] = value.from_local(local(value), mesh, value.placements, **layout)


def clip_sharded_(
    parameters: Sequence[Any], max_norm: float, norm_type: float, error_if_nonfinite: bool
) -> torch.Tensor:
    """Clips gradients by their norm over all shards. Unlike torch's function, it also takes non-DTensors."""
    by_mesh: dict[object, list[Any]] = {}
    for parameter in parameters:
        by_mesh.setdefault(getattr(parameter, "device_mesh", None), []).append(parameter)
    total_norm: Any = torch.nn.utils.get_total_norm
    norms = [total_norm([p.grad for p in group if p.grad is not None], norm_type) for group in by_mesh.values()]
    total = total_norm([n.full_tensor() if is_dtensor(n) else n for n in norms], norm_type, error_if_nonfinite)
    for group in by_mesh.values():
        torch.nn.utils.clip_grads_with_norm_(group, max_norm, total)
    return total
