"""Validates the arguments of a parameter server and of its calls."""

import inspect
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch

from ..base.device_arrays import lacks_storage
from ..errors import InvalidArgument
from ..optim.buckets import Named
from ..optim.parameters import check_named, describe
from ..optim.parameters.coupling import options_of, rebuild
from ..training.state.state_dicts import Entries

_SERVED_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
_GRADIENT_DTYPES = (*_SERVED_DTYPES, torch.float64)
_INDEX_DTYPES = (torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8)


def named_of(optimizer: torch.optim.Optimizer, named_parameters: Iterable[Named]) -> tuple[list[Named], list[Named]]:
    """Splits `named_parameters` into those that the optimizer updates and the rest, and returns both lists.

    Raises InvalidArgument if a parameter of the optimizer has no name, no storage, or an unsupported dtype or device.
    """
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise InvalidArgument(f"optimizer must be a torch.optim.Optimizer, got {type(optimizer).__name__}")
    optimized_ids = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    first: dict[int, Named] = {}  # Tied parameters keep their first name.
    for name, parameter in check_named(named_parameters):
        first.setdefault(id(parameter), (name, parameter))
    named = [entry for key, entry in first.items() if key in optimized_ids]
    if len(named) != len(optimized_ids):
        raise InvalidArgument("ParameterServer: named_parameters lacks some of the optimizer's parameters")
    for name, parameter in named:
        if why := lacks_storage(parameter):
            raise InvalidArgument(f"parameter '{name}' is {why}")
    serves_any = any(is_served(parameter) for _, parameter in named)
    for name, parameter in named:
        is_only_broadcast = serves_any and not parameter.requires_grad
        if parameter.device.type != "cpu" or not (is_served(parameter) or is_only_broadcast):
            raise InvalidArgument(
                f"parameter '{name}' is {describe(parameter)} on {parameter.device}; wanted float32, float16 or "
                "bfloat16 on the CPU"
            )
    return named, [entry for key, entry in first.items() if key not in optimized_ids and not lacks_storage(entry[1])]


def buffers_of(buffers: Iterable[Any] | None) -> list[torch.Tensor]:
    """Returns `buffers`, which are tensors or (name, tensor) pairs, as a list of tensors; [] for None.

    Raises InvalidArgument if one is not a tensor.
    """
    if buffers is None:
        return []
    given = list(buffers) if isinstance(buffers, Iterable) else [buffers]
    found = [each[-1] if isinstance(each, tuple) and each else each for each in given]
    if invalid := [each for each in found if not isinstance(each, torch.Tensor)]:
        raise InvalidArgument(f"ParameterServer: buffers has a {type(invalid[0]).__name__}, wanted model.buffers()")
    return found


def is_served(parameter: torch.Tensor) -> bool:
    """Returns whether servers can hold a parameter's dtype. A frozen parameter of another dtype is only broadcast."""
    return parameter.dtype in _SERVED_DTYPES


def check_rebuilds(optimizer: torch.optim.Optimizer) -> None:
    """Raises InvalidArgument if a server cannot build and run its own copy of the optimizer over slices of parameters.

    As a test, a copy is built here over one row of each parameter. Optimizers whose step() needs arguments, or that
    have eval() and train() modes, are refused too.
    """
    groups = []
    for group in optimizer.param_groups:
        served = filter(is_served, group["params"])
        rows = [(p[:1] if p.dim() else p).detach().to(torch.float32, copy=True) for p in served]
        groups.append({**options_of(group), "params": rows})
    kind = type(optimizer)
    try:
        rebuild(optimizer, groups)
    except Exception as error:
        raise InvalidArgument(
            f"ParameterServer: {kind.__name__} cannot be built over pieces of the parameters ({error}); "
            "wanted a class whose constructor needs only the parameters and the options of their groups"
        ) from error
    if all(callable(getattr(kind, mode, None)) for mode in ("eval", "train")):
        raise InvalidArgument(
            f"ParameterServer: {kind.__name__}.eval() needs the state that the servers hold to compute the weights for "
            "evaluation; use DistributedOptimizer or ShardedOptimizer"
        )
    _, *others = inspect.signature(kind.step).parameters.values()
    needed = [p.name for p in others if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    if needed:
        raise InvalidArgument(
            f"ParameterServer: the step() of {kind.__name__} needs {', '.join(needed)}; wanted an "
            "optimizer that needs gradients alone"
        )


def check_gradient(name: str, gradient: Any, shape: torch.Size, rank: int) -> None:
    """Raises InvalidArgument for a gradient that cannot be pushed."""
    got = type(gradient).__name__
    if isinstance(gradient, torch.Tensor):
        if gradient.layout == torch.strided and not gradient.is_meta and (why := lacks_storage(gradient)):
            raise InvalidArgument(f"push: rank {rank} got for the gradient of '{name}' {why}")
        coo = gradient.layout == torch.sparse_coo
        if (
            (gradient.layout == torch.strided or (coo and gradient.sparse_dim() == 1))
            and gradient.device.type == "cpu"
            and gradient.dtype in _GRADIENT_DTYPES
            and gradient.shape == shape
        ):
            return
        form = f"{gradient.layout} in {gradient.sparse_dim()} dimensions" if coo else gradient.layout
        got = f"{gradient.dtype}{list(gradient.shape)} ({form}, on {gradient.device})".replace("torch.", "")
    raise InvalidArgument(
        f"push: rank {rank} got for the gradient of '{name}' {got}, wanted {list(shape)} of real floats on the CPU, "
        "dense or, by rows, sparse_coo"
    )


def limits_of(rows: Mapping[str, Any], counts: Mapping[str, int], rank: int) -> dict[str, np.ndarray]:
    """Validates the `rows` argument of a pull, and returns the sorted, unique row numbers by parameter name.

    counts: the number of rows of each pulled parameter.

    Raises InvalidArgument for a name that is not in `counts`, or for invalid row numbers.
    """
    for name in rows:
        if name not in counts:
            raise InvalidArgument(f"pull: rank {rank} got rows of '{name}', which is not among the names to pull")
    return {name: _checked_row_numbers(name, given, counts[name], rank) for name, given in rows.items()}


def _checked_row_numbers(name: str, given: Any, count: int, rank: int) -> np.ndarray:
    got = type(given).__name__
    try:
        rows = torch.as_tensor(given)
    except TypeError, ValueError, RuntimeError:
        rows = None
    if rows is not None:
        got = f"{rows.dtype}{list(rows.shape)} on {rows.device}".replace("torch.", "")
        if rows.dim() == 1 and rows.device.type == "cpu" and (rows.dtype in _INDEX_DTYPES or not rows.numel()):
            numbers = np.unique(rows.numpy().astype(np.int64))
            if not numbers.size or (numbers[0] >= 0 and numbers[-1] < count):
                return numbers
            got = f"numbers from {numbers[0]} to {numbers[-1]}"
    raise InvalidArgument(
        f"pull: rank {rank} got for the rows of '{name}' {got}, wanted 0 to {count - 1}, whole numbers in one "
        "dimension on the CPU"
    )


def check_wait(wait: Any, rank: int) -> None:
    """Raises InvalidArgument unless `wait` is a bool or None, since a number of seconds would count as True."""
    if wait is not None and not isinstance(wait, bool):
        raise InvalidArgument(f"close: rank {rank} got wait={wait!r}, wanted True, False or None")


def check_saved(saved: Mapping[str, Any], rank: int) -> None:
    """Raises InvalidArgument unless `saved` is the entry "pycoll" of a PSOptimizer's state."""
    if not {"rank", "step", "residuals", "exact"} <= saved.keys():
        raise InvalidArgument(
            f"load_state_dict: rank {rank} wanted a state of a PSOptimizer, got one whose 'pycoll' has "
            f"{', '.join(saved)}"
        )
    own = Entries("ParameterServer", saved, rank)
    if "workers" in saved and saved["rank"] not in own.wholes("workers", 1 << 31):
        raise own.wrong("workers", f"a list that has the saving rank, {saved['rank']}")
    if not isinstance(saved.get("averages", True), bool):
        raise own.wrong("averages", "True or False")


def check_arrays(saved: Mapping[str, Any], parameters: Mapping[str, torch.Tensor], rank: int) -> None:
    """Raises InvalidArgument if a tensor in saved["residuals"] or saved["exact"] does not fit a parameter."""
    for what in ("residuals", "exact"):
        for name, array in saved[what].items():
            if name not in parameters or array.numel() != parameters[name].numel():
                wanted = f"the shape {list(parameters[name].shape)}" if name in parameters else "no such parameter"
                raise InvalidArgument(
                    f"load_state_dict: rank {rank} got {what} of '{name}', {list(array.shape)}, wanted {wanted}"
                )
