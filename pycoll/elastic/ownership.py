"""Which rank writes what: a tensor that is the same on all ranks is written once, by one of them."""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch

from ..comm import Communicator
from ..data import by_size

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
