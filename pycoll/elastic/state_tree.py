"""What a state_dict() gives, taken apart into tensors with names and a pickle of all the rest, and rebuilt."""

import io
import pickle
from collections.abc import Callable, Mapping
from typing import Any

import torch

from ..optim.local.shards import is_dtensor
from ..runtime.messages.unpickling import DeviceUnpickler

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


def is_plain(thing: Any) -> bool:
    """True for a tensor that is copied as memory; others are pickled."""
    return (
        type(thing) in (torch.Tensor, torch.nn.Parameter) and thing.layout == torch.strided and not thing.is_quantized
    )


class _Pickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO, names: Mapping[int, str]) -> None:
        super().__init__(stream, protocol=5)
        self.tensors: dict[str, torch.Tensor] = {}
        self._names = names

    def reducer_override(self, thing: Any) -> Any:
        # torch cannot pickle a DTensor that begins inside its storage, as the gradients of fully_shard do.
        if is_dtensor(thing) and thing.storage_offset():
            return thing.detach().clone().__reduce_ex__(5)
        return NotImplemented

    def persistent_id(self, thing: Any) -> Any:
        if not is_plain(thing):
            return None
        name = self._names.get(id(thing), f"tensor {len(self.tensors)}")  # in an object that _names() did not look into
        self.tensors[name] = thing
        # Of what lies dense in memory in the same order: an optimizer's state is to lie as its parameter does.
        return name, torch.empty_like(thing, device="meta").stride()


class _Unpickler(DeviceUnpickler):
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


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
