"""Decides which rank writes each tensor of a snapshot. A tensor that is the same on all ranks is written only once."""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch

from ..comm import Communicator
from ..data import by_size

Tensors = dict[str, torch.Tensor]


@dataclass
class State:
    """One rank's tensors for a snapshot of one step. A tensor's name begins with its object's: "model.0.weight"."""

    step: int
    common: list[str]  # the names of the tensors that are known to be the same on all ranks
    share: Tensors  # this rank's share of the common tensors
    others: Tensors  # tensors that may differ between ranks
    weights: Collection[str] = ()  # the names of the models' parameters
    masks: Collection[str] = ()  # the parameters whose infinities are intended


def share_of(tensors: Mapping[str, torch.Tensor], names: Sequence[str], rank: int, size: int) -> Tensors:
    """Returns the tensors among `names` that `rank` writes. Ranks with the same names compute the same division."""
    positions = by_size([tensors[name].nbytes for name in names], size)[rank]
    return {names[i]: tensors[names[i]] for i in positions}


def part_of(comm: Communicator, state: State) -> Tensors:
    """Returns the tensors that this rank writes. Collective: ranks compare hashes of the tensors that may differ.

    Rank 0's tensor is stored under its plain name. Another rank's that differs is written too, as "rank1.NAME".
    """
    if comm.size == 1:
        return {**state.share, **state.others}
    hashes = {name: _hash(tensor) for name, tensor in state.others.items()}
    all_hashes = comm.allgather_object(hashes)
    first = all_hashes[0]
    equal = [name for name, found in first.items() if all(each.get(name) == found for each in all_hashes)]
    shared = set(equal)
    part = {**state.share, **share_of(state.others, equal, comm.rank, comm.size)}
    for name, tensor in state.others.items():
        if comm.rank == 0 and name not in shared:
            part[name] = tensor
        elif comm.rank > 0 and hashes[name] != first.get(name):
            part[f"rank{comm.rank}.{name}"] = tensor
    return part


def _hash(tensor: torch.Tensor) -> bytes:
    """Returns the SHA-256 of the dtype, shape and values of a contiguous tensor in host memory."""
    digest = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)}".encode())
    digest.update(tensor.reshape(-1).view(torch.uint8).numpy())
    return digest.digest()
