"""Checks of an optimizer and its parameters, and descriptions of parameters for error messages."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from ...base.device_arrays import lacks_storage
from ...errors import InvalidArgument
from ...training.gradients.layout import is_dense
from ..buckets import Named

DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64, torch.complex128)


def check_optimizer(optimizer: Any, wrapper: type) -> None:
    """Raises InvalidArgument if `optimizer` is no torch optimizer, is SparseAdam, or is a `wrapper` already."""
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise InvalidArgument(f"optimizer must be a torch.optim.Optimizer, got {type(optimizer).__name__}")
    if isinstance(optimizer, wrapper):
        raise InvalidArgument(f"optimizer is a {type(optimizer).__name__} already")
    if isinstance(optimizer, torch.optim.SparseAdam):
        raise InvalidArgument("SparseAdam takes sparse gradients only, but means over ranks are dense; use Adam")


def check_parameters(named: list[Named], owners: Mapping[int, Callable[[], object]]) -> None:
    """Raises InvalidArgument for a parameter that cannot be averaged, or that another pycoll optimizer owns.

    owners: a weak reference to the owning optimizer, by parameter id.
    """
    for name, parameter in named:
        if parameter.device.type not in ("cpu", "cuda"):
            raise InvalidArgument(f"parameter '{name}' is on {parameter.device}, wanted the CPU or a CUDA device")
        _check_storage(name, parameter)
        if parameter.device != named[0][1].device:
            raise InvalidArgument(
                f"parameter '{name}' is on {parameter.device} and '{named[0][0]}' on {named[0][1].device}, wanted one "
                "device for all"
            )
        if parameter.requires_grad and parameter.dtype not in DTYPES:
            raise InvalidArgument(f"parameter '{name}' has dtype {parameter.dtype}, which cannot be averaged")
        if id(parameter) in owners:
            owner = type(owners[id(parameter)]()).__name__
            raise InvalidArgument(f"parameter '{name}' belongs to another {owner}; close() it first")


def _check_storage(name: str, parameter: torch.Tensor) -> None:
    if why := lacks_storage(parameter):
        raise InvalidArgument(f"parameter '{name}' is {why}")


def check_all_known(caller: str, rank: int, optimizer: torch.optim.Optimizer, known: set[int]) -> None:
    """Raises InvalidArgument for a parameter that has a gradient and whose id is not in `known`."""
    for g, group in enumerate(optimizer.param_groups):
        for parameter in group["params"]:
            if id(parameter) not in known and parameter.grad is not None:
                raise InvalidArgument(
                    f"{caller}: on rank {rank}, a parameter of group {g}, {describe(parameter)}, was frozen or not in "
                    "the optimizer at construction, so the ranks cannot train it together; wrap the optimizer while it "
                    "has all parameters unfrozen, and freeze them afterwards, or give a rank's own parameters to a "
                    "second, plain optimizer"
                )


def check_none_added(caller: str, rank: int, optimizer: torch.optim.Optimizer, known: set[int], groups: int) -> None:
    """Raises InvalidArgument if the optimizer has more than `groups` parameter groups, or check_all_known() fails.

    It is for wrappers that step shards or copies of the parameters, and so cannot step a group that is added directly.
    """
    if len(optimizer.param_groups) > groups:
        raise InvalidArgument(
            f"{caller}: on rank {rank}, group {groups} was added to the wrapped optimizer directly, so it cannot be "
            "stepped; add it before wrapping"
        )
    check_all_known(caller, rank, optimizer, known)


def check_no_momentum(optimizer: torch.optim.Optimizer) -> None:
    """Raises InvalidArgument if the optimizer has momentum. Call it if the Compression applies momentum already."""
    for g, group in enumerate(optimizer.param_groups):
        if group.get("momentum"):
            raise InvalidArgument(
                f"group {g} of the wrapped {type(optimizer).__name__} has momentum {group['momentum']}, and so has the "
                "Compression: give it to one of them only"
            )


def describe(parameter: torch.Tensor) -> str:
    """Describes a parameter, as in "float32[3, 4]", for comparison between ranks.

    It omits the CUDA device's number, which may differ.
    """
    text = f"{str(parameter.dtype).removeprefix('torch.')}{list(parameter.shape)}"
    if parameter.is_cuda:
        text += " on a CUDA device"
    if is_dense(parameter) and not parameter.is_contiguous():
        text += f" with strides {list(parameter.stride())}"
    return text if parameter.requires_grad else text + " (frozen)"


def check_named(named_parameters: Iterable[Named] | None) -> list[Named]:
    """Returns the (name, parameter) pairs as a list. Raises InvalidArgument for a bad pair or an ambiguous name."""
    if named_parameters is None:
        return []
    if isinstance(named_parameters, dict):
        named_parameters = named_parameters.items()
    named: list[Named] = []
    for entry in named_parameters:
        if not (isinstance(entry, tuple) and len(entry) == 2 and isinstance(entry[0], str)):
            raise InvalidArgument(
                f"named_parameters must give (name, parameter) pairs, got {type(entry).__name__}; "
                "pass model.named_parameters()"
            )
        if not isinstance(entry[1], torch.Tensor):
            raise InvalidArgument(f"named_parameters gives '{entry[0]}' a {type(entry[1]).__name__}, not a tensor")
        named.append(entry)
    if not named:
        raise InvalidArgument("named_parameters is empty (an iterator that was used up?)")
    by_name: dict[str, torch.Tensor] = {}
    for name, parameter in named:
        if by_name.setdefault(name, parameter) is not parameter:
            raise InvalidArgument(f"named_parameters gives the name '{name}' to two parameters")
    return named
