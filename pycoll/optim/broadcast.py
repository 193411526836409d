"""Broadcasts of tensors and of optimizer state."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from ..comm import Communicator, ContinuingCommunicator

_first_bytes: weakref.WeakKeyDictionary[Communicator, dict[str, int]] = weakref.WeakKeyDictionary()


def broadcast_tensors(comm: Communicator, tensors: Iterable[torch.Tensor], root: int) -> None:
    """Overwrites tensors, on the CPU or a CUDA device, with rank `root`'s. Collective."""
    for tensor in tensors:
        data = tensor.detach()
        if data.is_contiguous():
            comm.broadcast(data, root)
        else:
            staged = data.contiguous()
            comm.broadcast(staged, root)
            data.copy_(staged)


def on_host(state: Any) -> Any:
    """A state with its tensors on the CPU, so that it takes no memory on the receiver's current device. Optimizers
    bring what they load to their parameters' device."""
    if isinstance(state, torch.Tensor):
        return state.cpu()
    if isinstance(state, dict):
        return {key: on_host(value) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(map(on_host, state))
    return state


def group_facts(optimizer: torch.optim.Optimizer, names: Mapping[int, str]) -> list[tuple[str, str]]:
    """For agreement(): what broadcast_state_dict() needs to be the same, besides the parameters.

    names: of each parameter, by its id.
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
    state = comm.broadcast_object(on_host(optimizer.state_dict()) if comm.rank == root else None, root)
    if comm.rank != root:
        optimizer.load_state_dict(state)


def note_first_broadcast(comm: Communicator) -> None:
    """Says that what has been sent so far has only given all ranks the same start."""
    _first_bytes[comm] = comm.stats()


def training_stats(comm: Communicator | ContinuingCommunicator) -> dict[str, Any]:
    """comm.stats() without the bytes of the first broadcast, which may exceed those of a whole compressed run."""
    current = comm.current if isinstance(comm, ContinuingCommunicator) else comm
    stats = current.stats()
    first = _first_bytes.get(current, {})
    return stats | {name: stats[name] - first.get(name, 0) for name in ("wire_bytes", "saved_bytes")}
