"""What FSDP2 does not tell its custom collectives or an optimizer."""

from __future__ import annotations

import sys
from typing import Any

from . import warn_unsupported


def reduced_parameters() -> list[Any] | None:
    """Called by a custom reduce-scatter: the FSDPParams in its buffer, which omits those without a gradient."""
    parameters = sys._getframe(2).f_locals.get("fsdp_params")
    if parameters is None:
        warn_unsupported("inspect FSDP2's reduce-scatter", "layers with unused parameters are sent uncompressed")
    return parameters


def has_own_all_gather(parameter: Any) -> bool:
    """Whether this FSDPParam holds a tensor subclass that chooses its own format for the all-gather."""
    return hasattr(parameter._sharded_local_tensor, "fsdp_pre_all_gather")


def sharded_shapes() -> list[Any]:
    """The original shape of each parameter that fully_shard has replaced in this process."""
    if "torch.distributed.fsdp._fully_shard" not in sys.modules:
        return []
    try:
        modules = [ref() for ref in sys.modules["torch.distributed._composable_state"]._module_state_mapping.keyrefs()]
        states = [module._get_fsdp_state() for module in modules if hasattr(type(module), "_get_fsdp_state")]
        groups = {group for state in states for group in _groups_of(state) if group is not None}
        return [parameter._orig_size for group in groups for parameter in group.fsdp_params]
    except (AttributeError, KeyError):
        warn_unsupported("detect fully_shard", "optimizers will not warn if it replaces their parameters")
        return []


def _groups_of(state: Any) -> list[Any]:
    return state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
