"""What a state_dict() gives, taken apart into tensors with names and a pickle of all the rest, and rebuilt."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Mapping
from typing import Any

import torch

from ..errors import InvalidArgument

#: Makes the tensor of a name; strides are in elements.
TensorOf = Callable[[str, tuple[int, ...]], torch.Tensor]


def take_apart(state: Any) -> tuple[bytes, dict[str, torch.Tensor]]:
    """The state without its tensors, and these by name, not copied. A name is the way to a tensor, "state.0.exp_avg".

    Raises what pickle raises for anything else in the state.
    """
    stream = io.BytesIO()
    pickler = _Pickler(stream, _names(state))
    pickler.dump(state)
    return stream.getvalue(), pickler.tensors


def rebuild(pickled: bytes, tensor_of: TensorOf) -> Any:
    """The state that take_apart() was given, with tensors that tensor_of makes."""
    return _Unpickler(io.BytesIO(pickled), tensor_of).load()


class _Pickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO, names: Mapping[int, str]) -> None:
        super().__init__(stream, protocol=5)
        self.tensors: dict[str, torch.Tensor] = {}
        self._names = names

    def persistent_id(self, thing: Any) -> Any:
        if type(thing) not in (torch.Tensor, torch.nn.Parameter) or thing.layout != torch.strided or thing.is_quantized:
            return None
        name = self._names.get(id(thing), f"tensor {len(self.tensors)}")  # in an object that _names() did not look into
        self.tensors[name] = thing
        # Of what lies dense in memory in the same order: an optimizer's state is to lie as its parameter does.
        return name, torch.empty_like(thing, device="meta").stride()


class _Unpickler(pickle.Unpickler):
    def __init__(self, stream: io.BytesIO, tensor_of: TensorOf) -> None:
        super().__init__(stream)
        self._tensor_of = tensor_of

    def persistent_load(self, identity: Any) -> torch.Tensor:
        return self._tensor_of(*identity)


def _names(state: Any) -> dict[int, str]:
    """A name for each tensor in dictionaries, lists and tuples, by the tensor's id; no two have the same."""
    names: dict[int, str] = {}
    taken = set()

    def walk(thing: Any, way: str) -> None:
        if isinstance(thing, torch.Tensor):
            while way in taken:  # {"a.b": x, "a": {"b": y}}
                way += "'"
            taken.add(way)
            names.setdefault(id(thing), way)
        elif isinstance(thing, Mapping):
            for key, value in thing.items():
                walk(value, f"{way}.{key}" if way else str(key))
        elif isinstance(thing, (list, tuple)):
            for i, value in enumerate(thing):
                walk(value, f"{way}.{i}" if way else str(i))

    walk(state, "")
    return names


def check_state(who: str, what: str, thing: Any) -> None:
    """Raises InvalidArgument unless `thing` has a state that `who` can save as `what`."""
    if not what.isidentifier() or what in ("random", "trees") or what.startswith("rank"):
        raise InvalidArgument(f"{who}: '{what}' is taken, wanted another name for what is saved")
    if not all(callable(getattr(thing, method, None)) for method in ("state_dict", "load_state_dict")):
        kind = type(thing).__name__
        raise InvalidArgument(f"{who}: {what} is of type {kind}, wanted something with state_dict and load_state_dict")
    for name, parameter in thing.named_parameters() if isinstance(thing, torch.nn.Module) else ():
        if parameter.is_meta:
            raise InvalidArgument(f"{who}: parameter '{name}' of {what} is on the meta device, wanted one with values")
        if who == "Handover" and hasattr(parameter, "device_mesh"):
            raise InvalidArgument(
                f"{who}: parameter '{name}' of {what} is a DTensor (fully_shard?), wanted a plain tensor: its mesh "
                "cannot change its ranks"
            )
