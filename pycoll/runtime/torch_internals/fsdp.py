"""Reads information from FSDP2's internals that FSDP2 does not give to custom collectives or optimizers."""

import sys
from typing import Any

from . import warn_unsupported


def reduced_parameters() -> list[Any] | None:
    """Returns the FSDPParams whose gradients FSDP2 is reducing on this thread, or None if they cannot be found.

    Parameters without a gradient are not in FSDP2's buffer, and so not in the result.
    """
    frame = sys._getframe().f_back
    while frame is not None and "reduce_scatter_comm" not in frame.f_code.co_varnames:
        frame = frame.f_back
    parameters = frame.f_locals.get("fsdp_params") if frame is not None else None
    if parameters is None:
        warn_unsupported("inspect FSDP2's reduce-scatter", "layers with unused parameters are sent uncompressed")
    return parameters


def has_own_all_gather(parameter: Any) -> bool:
    """Whether this FSDPParam holds a tensor subclass that chooses its own format for the all-gather."""
    return hasattr(parameter._sharded_local_tensor, "fsdp_pre_all_gather")


def set_mesh(tensor: Any, mesh: Any) -> None:
    """Gives a DTensor another DeviceMesh of the same ranks, in place."""
    tensor._spec.mesh = mesh


def sharded_shapes() -> list[Any]:
    """Returns the original shape of each parameter that fully_shard has replaced in this process."""
    return [shape for _, _, shape in _sharded_parameters()]


def modules_of(parameters: list[Any]) -> list[Any]:
    """Returns the modules that were passed to fully_shard and manage any of these sharded parameters."""
    wanted = set(map(id, parameters))
    return list(dict.fromkeys(module for module, parameter, _ in _sharded_parameters() if id(parameter) in wanted))


def holds_back_gradients(model: Any) -> bool:
    """Whether FSDP2 holds gradients from unsynchronized backward passes that are not yet in the parameters' .grad."""
    states = [module._get_fsdp_state() for module in model.modules() if hasattr(type(module), "_get_fsdp_state")]
    groups = [group for state in states for group in param_groups_of(state)]
    held = [getattr(group, "_partial_reduce_output", None) for group in groups]
    for parameter in (each for group in groups for each in group.fsdp_params):
        held.append(getattr(parameter, "unsharded_accumulated_grad", None))
        held.append(getattr(getattr(parameter, "_unsharded_param", None), "grad", None))
    return any(each is not None for each in held)


def _sharded_parameters() -> list[tuple[Any, Any, Any]]:
    """Returns the module, the DTensor and the original shape of each parameter that fully_shard has replaced."""
    if "torch.distributed.fsdp._fully_shard" not in sys.modules:
        return []
    try:
        known = [ref() for ref in sys.modules["torch.distributed._composable_state"]._module_state_mapping.keyrefs()]
        modules = [module for module in known if hasattr(type(module), "_get_fsdp_state")]
        groups = {group: module for module in modules for group in param_groups_of(module._get_fsdp_state())}
        return [(module, p.sharded_param, p._orig_size) for group, module in groups.items() for p in group.fsdp_params]
    except AttributeError, KeyError:
        warn_unsupported(
            "detect fully_shard", "optimizers will neither warn if it replaces their parameters, nor reshard modules"
        )
        return []


def param_groups_of(state: Any) -> list[Any]:
    """Returns the FSDPParamGroups in the `state` of one fully_shard call. A module without parameters has none."""
    groups = state._fsdp_param_groups if hasattr(state, "_fsdp_param_groups") else [state._fsdp_param_group]
    return [group for group in groups if group is not None]
