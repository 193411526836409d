"""Broadcasts of tensors and of optimizer state."""

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from ..base.device_arrays import versioned
from ..comm import Communicator, ContinuingCommunicator
from ..training.state.equal_tensors import EqualTensors

_stats_after_first_broadcast: weakref.WeakKeyDictionary[Communicator, dict[str, int]] = weakref.WeakKeyDictionary()
_equal_tensors: weakref.WeakKeyDictionary[Communicator, EqualTensors] = weakref.WeakKeyDictionary()


def broadcast_tensors(
    comm: Communicator,
    tensors: Iterable[torch.Tensor],
    root: int,
    memory_of: Callable[[torch.Tensor], torch.Tensor] = lambda tensor: tensor.detach(),
) -> None:
    """Overwrites tensors, on the CPU or a CUDA device, with rank `root`'s. Collective."""
    for tensor in tensors:
        data = memory_of(tensor)
        with versioned(None if comm.rank == root else tensor, data):
            comm.broadcast(staged := data.contiguous(), root)
            if staged is not data:
                data.copy_(staged)


def broadcast_model(
    comm: Communicator,
    tensors: Iterable[torch.Tensor],
    root: int,
    memory_of: Callable[[torch.Tensor], torch.Tensor] = lambda tensor: tensor.detach(),
) -> None:
    """Broadcasts weights or buffers as broadcast_tensors() does, but tensors that are already equal on all ranks do not
    cross a slow link."""
    if comm.node_size == comm.size or not isinstance(root, int) or not 0 <= root < comm.size:
        return broadcast_tensors(comm, tensors, root, memory_of)  # That call also reports an invalid root.
    owners = {memory_of(tensor): tensor for tensor in tensors}

    def send(memories: list[torch.Tensor]) -> None:
        broadcast_tensors(comm, (owners.get(each, each) for each in memories), root, memory_of)

    return _equal_tensors.setdefault(comm, EqualTensors()).broadcast(comm, list(owners), send)


def on_host(state: Any) -> Any:
    """Returns a state dict with its tensors on the CPU, so that it takes no GPU memory on the rank that receives it.

    Optimizers move loaded state to their parameters' device.
    """
    if isinstance(state, torch.Tensor):
        return state.cpu()
    if isinstance(state, dict):
        return {key: on_host(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(on_host, state))
    return state


def group_facts(optimizer: torch.optim.Optimizer, names: Mapping[int, str]) -> list[tuple[str, str]]:
    """Returns (label, value) pairs that describe the parameter groups, for ranks to compare.

    broadcast_state_dict() needs the same groups on all ranks.

    names: each parameter's name, by its id.
    """
    groups = optimizer.param_groups
    places = [
        (f"parameter '{names[id(parameter)]}' of the optimizer", f"number {i} of group {g}")
        for g, group in enumerate(groups)
        for i, parameter in enumerate(group["params"])
    ]
    return [("the number of parameter groups", str(len(groups))), *places]


def broadcast_state_dict(comm: Communicator, optimizer: torch.optim.Optimizer, root: int) -> None:
    """Overwrites an optimizer's state and hyperparameters with rank `root`'s. Collective."""
    own = on_host(optimizer.state_dict())
    state, defaults = comm.broadcast_object((own, list(optimizer.defaults)) if comm.rank == root else None, root)
    if comm.rank == root or _is_same(own, state):
        return
    # Loading makes new groups, which an optimizer that is built around another would no longer share with it.
    if "param_groups" in state and _is_same({**own, "param_groups": None}, {**state, "param_groups": None}):
        for group, options in zip(optimizer.param_groups, state["param_groups"], strict=True):
            group.update({**options, "params": group["params"]})
        return
    added = optimizer.defaults.keys() | defaults
    optimizer.load_state_dict(state)
    for name in optimizer.defaults.keys() - added:  # torch adds defaults, which would then be compared.
        del optimizer.defaults[name]


def _is_same(one: Any, other: Any) -> bool:
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        return one.keys() == other.keys() and all(_is_same(one[key], other[key]) for key in one)
    if type(one) is not type(other):
        return False
    if isinstance(one, torch.Tensor):
        return type(one) is torch.Tensor and not one.is_sparse and one.dtype == other.dtype and torch.equal(one, other)
    if isinstance(one, (list, tuple)):
        return len(one) == len(other) and all(map(_is_same, one, other, strict=True))
    return one is other or (isinstance(one, (bool, int, float, str)) and one == other)


def note_first_broadcast(comm: Communicator) -> None:
    """Records the bytes sent so far as those of the initial broadcast, which training_stats() leaves out."""
    _stats_after_first_broadcast[comm] = comm.stats()


def training_stats(comm: Communicator | ContinuingCommunicator) -> dict[str, Any]:
    """Returns comm.stats() without the bytes of the initial model broadcast.

    That broadcast may send more than a whole training run with compression.
    """
    current = comm.current if isinstance(comm, ContinuingCommunicator) else comm
    stats = current.stats()
    first = _stats_after_first_broadcast.get(current, {})
    return stats | {name: stats[name] - first.get(name, 0) for name in ("wire_bytes", "saved_bytes")}
