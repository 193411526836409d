"""Which rank writes what: a tensor that is the same on all ranks is written once, by one of them."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ..base.device_arrays import lacks_storage
from ..comm import Communicator
from ..data import by_size
from ..errors import InvalidArgument
from ..optim import DistributedOptimizer, ShardedOptimizer
from .state_tree import take_apart

Tensors = dict[str, torch.Tensor]


@dataclass
class State:
    """What a rank has at one step, by names that begin with what it is of: "model.0.weight"."""

    step: int
    common: list[str]  # names, on all ranks, of what is known to be the same there
    share: Tensors  # this rank's share of that
    others: Tensors  # of which it is not known
    weights: Collection[str] = ()  # the names of the models' parameters
    masks: Collection[str] = ()  # those of them whose infinities are intended


def kept_equal(model: Any, optimizer: Any, size: int) -> tuple[set[int], bool]:
    """What `optimizer` keeps the same on `size` ranks: addresses of parameters, and whether its own state is."""
    if not isinstance(optimizer, (DistributedOptimizer, ShardedOptimizer)) or not isinstance(model, torch.nn.Module):
        return set(), False
    # Ranks with learning rates of their own drift apart, and an optimizer of some ranks knows nothing of the others.
    if optimizer.own_options or optimizer._comm.size != size:
        return set(), False
    addresses = {p.data_ptr() for group in optimizer.param_groups for p in group["params"] if p.numel()}
    return addresses, isinstance(optimizer, DistributedOptimizer) and not has_own_state(optimizer)


def has_own_state(optimizer: Any) -> bool:
    """True for a DistributedOptimizer under error reset, whose ranks step with different gradients."""
    return isinstance(optimizer, DistributedOptimizer) and optimizer._has_own_state


def tell_apart(
    states: Mapping[str, Any], things: Mapping[str, Any], size: int
) -> tuple[dict[str, bytes], Tensors, Tensors]:
    """States of things without their tensors, and these by "model.0.weight": those that are the same on `size` ranks,
    and those of which it is not known."""
    addresses, and_state = kept_equal(things.get("model"), things.get("optimizer"), size)
    trees: dict[str, bytes] = {}
    common: Tensors = {}
    others: Tensors = {}
    for what, state in states.items():
        trees[what], tensors = take_apart(state)
        for name, tensor in tensors.items():
            if why := lacks_storage(tensor):
                raise InvalidArgument(f"state_dict: '{name}' of {what} is {why}")
            equal = what == "model" and tensor.data_ptr() in addresses
            equal |= what == "optimizer" and and_state and name.startswith("state.")
            (common if equal else others)[f"{what}.{name}"] = tensor
    return trees, common, others


def share_of(tensors: Mapping[str, torch.Tensor], names: Sequence[str], rank: int, size: int) -> Tensors:
    """The tensors of `names` that `rank` writes; every rank that has the same names finds the same division."""
    positions = by_size([tensors[name].nbytes for name in names], size)[rank]
    return {names[i]: tensors[names[i]] for i in positions}


def part_of(comm: Communicator, state: State) -> Tensors:
    """What this rank writes. Collective: ranks compare hashes of what may be the same.

    A tensor has its name alone as rank 0 has it. Where another rank's differs, it is written too, as "rank1.NAME".
    """
    if comm.size == 1:
        return {**state.share, **state.others}
    hashes = {name: _hash(tensor) for name, tensor in state.others.items()}
    every = comm.allgather_object(hashes)
    first = every[0]
    equal = [name for name, found in first.items() if all(each.get(name) == found for each in every)]
    shared = set(equal)
    part = {**state.share, **share_of(state.others, equal, comm.rank, comm.size)}
    for name, tensor in state.others.items():
        if comm.rank == 0 and name not in shared:
            part[name] = tensor
        elif comm.rank > 0 and hashes[name] != first.get(name):
            part[f"rank{comm.rank}.{name}"] = tensor
    return part


def _hash(tensor: torch.Tensor) -> bytes:
    """Of a contiguous tensor on the host."""
    digest = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)}".encode())
    digest.update(tensor.reshape(-1).view(torch.uint8).numpy())
    return digest.digest()
