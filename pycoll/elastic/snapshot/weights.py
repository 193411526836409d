"""Finds out whether a snapshot's weights are finite. One of a run that has diverged must not displace a good one."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import torch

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


def first_not_finite(state: State) -> str:
    """The name of one of this rank's weights that has NaN or infinity; "" if there is none."""
    tensors = state.share | state.others
    for name in state.weights:
        values = torch.view_as_real(tensors[name]) if tensors[name].is_complex() else tensors[name]
        # The extremes propagate NaN, and need no array of flags.
        if values.numel() and values.dtype in _CHECKED and not all(each.isfinite() for each in values.aminmax()):
            return name
    return ""
