"""The tensors of a model or state dict, checked and viewed as plain bits."""

import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from ...base.device_arrays import is_sharded, lacks_storage, torch_of
from ...errors import InvalidArgument
from ..state.parameter_names import by_plain_name

_GATHER_ADVICE = "with full_tensor() or a full state dict"


class Tensor(NamedTuple):
    """A view of the caller's memory. `bits` is a NumPy array, or a torch tensor if it is on a device."""

    name: str
    description: str
    given: Any
    bits: Any
    device: str
    address: int
    strides: tuple[int, ...]  # In bytes.

    def extent(self) -> tuple[str, int, int]:
        """Returns the device, the lowest address, and the address after the highest."""
        reaches = [(n - 1) * stride for n, stride in zip(self.bits.shape, self.strides, strict=True)]
        below, above = sum(min(reach, 0) for reach in reaches), sum(max(reach, 0) for reach in reaches)
        return self.device, self.address + below, self.address + above + self.bits.itemsize


def tensors_of(weights: Any, *, writable: bool) -> list[Tensor]:
    """Returns the tensors of a model or a state dict, sorted by name.

    Names lose the prefixes of DDP and torch.compile, which often wrap only the trainer's model.
    """
    torch = sys.modules.get("torch")
    model = weights if torch and isinstance(weights, torch.nn.Module) else None
    state = weights if model is None else model.state_dict(keep_vars=True)
    if not isinstance(state, Mapping) or not all(isinstance(name, str) for name in state):
        raise InvalidArgument(
            f"broadcast_weights: got a {type(state).__name__}, wanted a torch module or a mapping of strings to tensors"
        )
    state = {name: x for name, x in state.items() if x is not None}  # A module's extra state may be None.
    tensors = [
        _view_as_bits(plain if len(names) == 1 else f"{plain} ({number})", state[name])
        for plain, names in sorted(by_plain_name(state).items())
        for number, name in enumerate(names)
    ]
    if writable:
        _check_writable(state, model)
    return tensors


def _check_writable(state: Mapping[str, Any], model: Any) -> None:
    own = [] if model is None else [*model.parameters(), *model.buffers()]
    identities = set(map(id, own))
    for name, x in state.items():
        if isinstance(x, np.ndarray) and not x.flags.writeable:
            raise _invalid_tensor_error(name, "read-only, wanted a writable array on a receiver")
        if model is not None and id(x) not in identities and not _is_view(x, own):
            raise _invalid_tensor_error(
                name, "no parameter or buffer of the model; pass its state_dict(), and load that afterwards"
            )


def _is_view(x: Any, tensors: list[Any]) -> bool:
    storages = (each.untyped_storage().data_ptr() for each in tensors if not each.is_sparse)
    return bool(torch_of(x)) and x.untyped_storage().data_ptr() in storages


def _view_as_bits(name: str, x: Any) -> Tensor:
    if torch := torch_of(x):
        if is_sharded(x):
            raise _invalid_tensor_error(
                name, f"a {type(x).__name__}, wanted a plain tensor; gather the weights first, {_GATHER_ADVICE}"
            )
        if torch.nn.parameter.is_lazy(x) or x.is_quantized or x.is_nested or x.is_conj() or x.is_neg():
            raise _invalid_tensor_error(
                name, "an uninitialized, quantized, nested or conjugated tensor, wanted a plain one"
            )
        if why := lacks_storage(x):
            raise _invalid_tensor_error(
                name, f"{why}; gather the weights first, {_GATHER_ADVICE}" if "sharded" in why else why
            )
        # NumPy lacks bfloat16 and float8. Only complex128 has no integer of its size.
        bits = x.detach().view(getattr(torch, f"int{8 * x.itemsize}", x.dtype))
        bits = bits.numpy() if x.is_cpu else bits
        place = str(x.device), x.data_ptr(), tuple(stride * x.itemsize for stride in x.stride())
    elif isinstance(x, np.ndarray) and not x.dtype.hasobject:
        bits = np.asarray(x).view(f"{'i' if x.itemsize in (1, 2, 4, 8) else 'V'}{x.itemsize}")
        place = "cpu", x.ctypes.data, x.strides
    else:
        raise _invalid_tensor_error(name, f"a {type(x).__name__}, wanted a torch tensor or a NumPy array of numbers")
    return Tensor(name, f"{str(x.dtype).removeprefix('torch.')}{list(x.shape)}", x, bits, *place)


def _invalid_tensor_error(name: str, why: str) -> InvalidArgument:
    return InvalidArgument(f"broadcast_weights: '{name}' is {why}")
