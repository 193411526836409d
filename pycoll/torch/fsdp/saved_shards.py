"""Loads the residuals of HSDP's all-reduce, which have the shapes of shards, on the same mesh or on another."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch

from ...training.state.checkpoint import entries_of, warn_of_loss
from ...training.state.parameter_names import match_names


def shard_of(parameter: Any) -> list[int]:
    """Of an FSDPParam: the sharded dimension, the index of this rank's shard, and the number of shards."""
    mesh = parameter.mesh_info
    return [parameter.fsdp_placement.dim, getattr(mesh, "shard_mesh_rank", 0), getattr(mesh, "shard_mesh_size", 1)]


def with_own_shards(
    state: dict[str, Any], rank: int, named: Mapping[str, Any], whole: Collection[str], sharded: Collection[str]
) -> dict[str, Any]:
    """A saved state whose "shard_residuals" are all of this rank's shards. Those of other shards are added to its
    "residuals", from where the next reduce-scatter takes them to their new owners.

    named: the model's FSDPParams. whole, sharded: the names that have a residual of each kind.
    """
    entries = entries_of(state, rank)
    saved = entries.part("shard_residuals")
    names = match_names(map(str, saved.state), named)
    residuals, own, lost = dict(state["residuals"]), {}, []
    for key, residual in saved.state.items():
        if (name := names.get(key)) is None:
            lost.append(key)
            continue
        shape, shard = list(named[name]._orig_size), entries.part("shards").wholes(key, 1 << 31)
        if len(shard) != 3 or shard[0] >= len(shape) or shard[1] >= shard[2]:
            raise entries.part("shards").wrong(key, "a dimension, a shard's index and the number of shards")
        dim, index, count = shard
        length = -(-shape[dim] // count)
        padded = [*shape[:dim], length, *shape[dim + 1 :]]
        if not torch.is_tensor(residual) or list(residual.shape) != padded:
            raise saved.wrong(key, f"a tensor of the shape {padded}")
        if name in sharded and shard == shard_of(named[name]):
            own[name] = residual
        elif name in whole:
            total = residuals[name].float().cpu().clone() if name in residuals else torch.zeros(shape, device="cpu")
            part = total.movedim(dim, 0)[index * length : (index + 1) * length]
            part.add_(residual.cpu().movedim(dim, 0)[: len(part)], alpha=count)  # The reduce-scatter divides again.
            residuals[name] = total
        else:
            lost.append(key)
    if lost:
        cause = f"{len(lost)} parameters, such as '{lost[0]}', which have no error feedback for these shards"
        warn_of_loss("compress_fsdp", rank, f"drops the saved residuals of HSDP's all-reduce for {cause}")
    return {**state, "residuals": residuals, "shard_residuals": own}
