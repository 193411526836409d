"""Finds out whether a snapshot's weights are finite. One of a run that has diverged must not displace a good one."""

import math
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch

from ...base.device_arrays import lacks_storage
from ..ownership import State

_CHECKED = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


def weights_among(names: Collection[str], things: Mapping[str, Any], only: Collection[str] | None = None) -> list[str]:
    """The names that are of modules' parameters, or of `only` those parameters.

    Buffers do not count, since masks and observers hold infinities.
    """
    chosen = {name: weight for name, weight in _parameters(things) if only is None or name in only}
    # The shard of a DTensor has no name of its own, so all shards of its module stand for it.
    sharded = {name.partition(".")[0] for name, weight in chosen.items() if type(weight) is not torch.nn.Parameter}
    shards = tuple(f"{what}.tensor " for what in sharded)
    return [name for name in names if name in chosen or name.startswith(shards)]


def infinite_weights(things: Mapping[str, Any]) -> set[str]:
    """The parameters of which this rank's part has an infinity. Before training, those are masks."""
    parts = {name: getattr(weight, "_local_tensor", weight) for name, weight in _parameters(things)}
    return {name for name, part in parts.items() if not lacks_storage(part) and any(map(math.isinf, _extremes(part)))}


def first_not_finite(state: State) -> tuple[str, str]:
    """The names of one of this rank's weights with NaN, and of one with an infinity that is no known mask; or ""."""
    tensors = state.share | state.others
    extremes = {name: _extremes(tensors[name]) for name in state.weights}
    with_nan = (name for name, its in extremes.items() if any(map(math.isnan, its)))
    infinite = (name for name, its in extremes.items() if any(map(math.isinf, its)) and name not in state.masks)
    return next(with_nan, ""), next(infinite, "")


def _parameters(things: Mapping[str, Any]) -> Iterator[tuple[str, torch.nn.Parameter]]:
    for what, thing in things.items():
        if isinstance(thing, torch.nn.Module):
            yield from thing.named_parameters(what, remove_duplicate=False)


def _extremes(tensor: torch.Tensor) -> list[float]:
    """The minimum and the maximum propagate NaN, and need no array of flags."""
    values = torch.view_as_real(tensor.detach().resolve_conj()) if tensor.is_complex() else tensor.detach()
    return [each.item() for each in values.aminmax()] if values.numel() and values.dtype in _CHECKED else []
