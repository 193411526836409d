"""Finds out whether a snapshot's weights are finite. One of a run that has diverged must not displace a good one."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

import torch

from ...device_arrays import lacks_storage
from ..ownership import State

_CHECKED = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


def weights_among(names: Collection[str], things: Mapping[str, Any]) -> list[str]:
    """Those that are parameters of modules. Buffers do not count, since masks and observers hold infinities."""
    modules = {what: thing for what, thing in things.items() if isinstance(thing, torch.nn.Module)}
    known = {
        f"{what}.{name}"
        for what, module in modules.items()
        for name, _ in module.named_parameters(remove_duplicate=False)
    }
    shards = tuple(f"{what}.tensor " for what in modules)  # The shard of a DTensor has no name of its own.
    return [name for name in names if name in known or name.startswith(shards)]


def has_infinite_weights(things: Mapping[str, Any]) -> bool:
    """Whether this rank's part of a module's parameters has an infinity. Before training, that is a mask."""
    modules = [thing for thing in things.values() if isinstance(thing, torch.nn.Module)]
    weights = (getattr(each, "_local_tensor", each) for module in modules for each in module.parameters())
    return any(math.isinf(each) for weight in weights if not lacks_storage(weight) for each in _extremes(weight))


def first_not_finite(state: State) -> str:
    """The name of one of this rank's weights that has NaN, or an infinity that is no mask; "" if there is none."""
    tensors = state.share | state.others
    for name in state.weights:
        if any(math.isnan(each) or (math.isinf(each) and not state.has_masks) for each in _extremes(tensors[name])):
            return name
    return ""


def _extremes(tensor: torch.Tensor) -> list[float]:
    """The minimum and the maximum propagate NaN, and need no array of flags."""
    values = torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()
    return [each.item() for each in values.aminmax()] if values.numel() and values.dtype in _CHECKED else []
