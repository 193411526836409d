"""Broadcasts the running statistics of BatchNorm and its kin in each step, as DistributedDataParallel does."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from ..comm import Communicator
from .parameters.untrained import Entry


class RunningStatistics:
    """Sends rank 0's in one flat message. They are vectors whose lengths are the same on all ranks."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        # Asking a module for an attribute would cost more than all the rest.
        self._places = [(vars(entry.module())["_buffers"], entry.attribute) for entry in entries]

    @staticmethod
    def takes(entry: Entry) -> bool:
        tensor = entry.tensor
        if tensor is None or type(tensor) is not torch.Tensor:
            return False
        return entry.is_shared and entry.is_running and tensor.is_floating_point() and tensor.dim() == 1

    def share(self, comm: Communicator) -> None:
        """Collective."""
        tensors = [tensor for buffers, name in self._places if (tensor := buffers[name]) is not None]
        if tensors:
            comm.broadcast(flat := torch.cat(tensors), 0)
            if comm.rank:  # Autograd is not told, since a graph that the script has retained may have saved them.
                parts = flat.split_with_sizes(list(map(torch.Tensor.numel, tensors)))
                torch._foreach_copy_([tensor.data for tensor in tensors], parts)
