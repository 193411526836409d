"""Finds the saved residuals that belong to this rank's model and shards, on the same mesh or on another."""

from collections.abc import Collection, Mapping
from typing import Any

import torch

from ...training.state.checkpoint import check_rank, entries_of, warn_of_loss
from ...training.state.parameter_names import match_names


def shard_of(parameter: Any) -> list[int]:
    """Returns an FSDPParam's sharded dimension, the index of this rank's shard, and the number of shards."""
    mesh = parameter.mesh_info
    return [parameter.fsdp_placement.dim, getattr(mesh, "shard_mesh_rank", 0), getattr(mesh, "shard_mesh_size", 1)]


def of_own_model(states: list[dict[str, Any]], members: set[int], rank: int, ranks: int) -> list[dict[str, Any]]:
    """Returns the saved states that come from ranks of this model, and not from another pipeline stage.

    Another stage may have the same parameter names. After a change of the world size, saved rank r passes its state to
    rank r % `ranks`. That is known to be a rank of the same stage only if ranks are assigned to the stages round-robin.
    If no state qualifies, the result is one state without residuals.

    members: the global ranks that hold this model.
    ranks: the current world size.
    """
    if len(members) in (0, ranks):
        return states
    models = ranks // len(members)
    alternates = members == set(range(rank % models, ranks, models))

    def is_own(state: dict[str, Any]) -> bool:
        check_rank(entries_of(state, rank).versioned())
        is_comparable = state["ranks"] == ranks or (alternates and state["ranks"] % models == 0)
        return is_comparable and state["rank"] % ranks in members

    if own := list(filter(is_own, states)):
        return own
    if any(state.get("residuals") or state.get("shard_residuals") for state in states):
        cause = "the ranks that saved them may have trained another part of the model, such as another stage"
        warn_of_loss("compress_fsdp", rank, f"drops the saved residuals, since {cause}")
    return [states[0] | {"residuals": {}, "shard_residuals": {}}]


def with_own_shards(
    state: dict[str, Any], rank: int, named: Mapping[str, Any], whole: Collection[str], sharded: Collection[str]
) -> dict[str, Any]:
    """Returns a copy of a saved state whose "shard_residuals" (of HSDP's all-reduce) all match this rank's shards.

    Residuals of other shards are added to the entry "residuals" (of the reduce-scatter), so that the next
    reduce-scatter takes them to their new owners. Those that fit neither entry are dropped with a warning.

    named: the model's FSDPParams by name.
    whole: the names of the parameters that have a residual in the reduce-scatter.
    sharded: the names of the parameters that have a residual in HSDP's all-reduce.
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
