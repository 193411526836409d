"""Splits a state dict into named tensors and a pickle of everything else, and rebuilds it."""

import io
import pickle
from collections.abc import Callable, Mapping
from typing import Any

import torch

from ..optim.local.shards import is_dtensor
from ..runtime.messages.unpickling import DeviceUnpickler

#: Creates a tensor from its name and its strides, which are in elements.
TensorOf = Callable[[str, tuple[int, ...]], torch.Tensor]


def take_apart(state: Any) -> tuple[bytes, dict[str, torch.Tensor]]:
    """Returns a state dict pickled without its tensors, and the tensors by name, not copied.

    A name is the path to a tensor, such as "state.0.exp_avg". Propagates pickle's errors if a non-tensor part of the
    state cannot be pickled.
    """
    stream = io.BytesIO()
    pickler = _Pickler(stream, _names(state))
    pickler.dump(state)
    return stream.getvalue(), pickler.tensors


def rebuild(pickled: bytes, tensor_of: TensorOf) -> Any:
    """Returns the state that take_apart() was given, with tensors created by `tensor_of`."""
    return _Unpickler(io.BytesIO(pickled), tensor_of).load()


def is_plain(node: Any) -> bool:
    """Whether `node` is a dense, unquantized Tensor or Parameter. take_apart() extracts these, and pickles all else."""
    return type(node) in (torch.Tensor, torch.nn.Parameter) and node.layout == torch.strided and not node.is_quantized


class _Pickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO, names: Mapping[int, str]) -> None:
        super().__init__(stream, protocol=5)
        self.tensors: dict[str, torch.Tensor] = {}
        self._names = names

    def reducer_override(self, node: Any) -> Any:
        # torch cannot pickle a DTensor that begins inside its storage, as the gradients of fully_shard do.
        if is_dtensor(node) and node.storage_offset():
            return node.detach().clone().__reduce_ex__(5)
        return NotImplemented

    def persistent_id(self, node: Any) -> Any:
        if not is_plain(node):
            return None
        name = self._names.get(id(node), f"tensor {len(self.tensors)}")  # in an object that _names() did not look into
        self.tensors[name] = node
        # These are the strides of a dense tensor with the same memory order: optimizer state must have the layout of
        # its parameter.
        return name, torch.empty_like(node, device="meta").stride()


class _Unpickler(DeviceUnpickler):
    def __init__(self, stream: io.BytesIO, tensor_of: TensorOf) -> None:
        super().__init__(stream)
        self._tensor_of = tensor_of

    def persistent_load(self, identity: Any) -> torch.Tensor:
        return self._tensor_of(*identity)


def _names(state: Any) -> dict[int, str]:
    """Returns a unique name for each tensor in nested dictionaries, lists and tuples, by the tensor's id."""
    names: dict[int, str] = {}
    taken = set()

    def walk(node: Any, path: str) -> None:
        if isinstance(node, torch.Tensor):
            while path in taken:  # {"a.b": x, "a": {"b": y}}
                path += "'"
            taken.add(path)
            names.setdefault(id(node), path)
        elif isinstance(node, Mapping):
            for key, value in node.items():
                walk(value, f"{path}.{key}" if path else str(key))
        elif isinstance(node, (list, tuple)):
            for i, value in enumerate(node):
                walk(value, f"{path}.{i}" if path else str(i))

    walk(state, "")
    return names


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]
