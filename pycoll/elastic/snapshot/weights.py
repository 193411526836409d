"""Checks whether a snapshot's weights are finite, so that a diverged snapshot never replaces a good one."""

import math
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch

from ...base.device_arrays import lacks_storage
from ..ownership import State

_FLOAT_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


def weights_among(names: Collection[str], objects: Mapping[str, Any], only: Collection[str] | None = None) -> list[str]:
    """Returns the tensor names in `names` that belong to parameters of the modules in `objects`.

    Buffers do not count, since masks and quantization observers hold infinities.

    only: if given, only the parameters with these names count.
    """
    chosen = {name: weight for name, weight in _parameters(objects) if only is None or name in only}
    # The shard of a DTensor has no name of its own, so all shards of its module stand for it.
    sharded = {name.partition(".")[0] for name, weight in chosen.items() if type(weight) is not torch.nn.Parameter}
    shards = tuple(f"{object_name}.tensor " for object_name in sharded)
    return [name for name in names if name in chosen or name.startswith(shards)]


def infinite_weights(objects: Mapping[str, Any]) -> set[str]:
    """Returns the names of parameters whose local shard has an infinity. Before training, those are intended masks."""
    parts = {name: getattr(weight, "_local_tensor", weight) for name, weight in _parameters(objects)}
    return {
        name for name, part in parts.items() if not lacks_storage(part) and any(map(math.isinf, _min_and_max(part)))
    }


def first_not_finite(state: State) -> tuple[str, str]:
    """Returns two names of this rank's weights: the first with NaN, and the first with an unintended infinity.

    Either name is "" if there is no such weight. Infinities are intended in the weights listed in `state.masks`.
    """
    tensors = state.share | state.others
    extremes = {name: _min_and_max(tensors[name]) for name in state.weights}
    with_nan = (name for name, bounds in extremes.items() if any(map(math.isnan, bounds)))
    infinite = (name for name, bounds in extremes.items() if any(map(math.isinf, bounds)) and name not in state.masks)
    return next(with_nan, ""), next(infinite, "")


def _parameters(objects: Mapping[str, Any]) -> Iterator[tuple[str, torch.nn.Parameter]]:
    for object_name, stateful in objects.items():
        if isinstance(stateful, torch.nn.Module):
            yield from stateful.named_parameters(object_name, remove_duplicate=False)


def _min_and_max(tensor: torch.Tensor) -> list[float]:
    """Returns a tensor's [minimum, maximum], or [] if it is empty or is not of a 16-, 32- or 64-bit float type.

    The two values reveal any NaN or infinity, without the temporary tensor that isfinite() allocates. Complex tensors
    are viewed as real.
    """
    values = torch.view_as_real(tensor.detach().resolve_conj()) if tensor.is_complex() else tensor.detach()
    return [each.item() for each in values.aminmax()] if values.numel() and values.dtype in _FLOAT_DTYPES else []
