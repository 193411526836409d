"""Broadcasts the running statistics of layers such as BatchNorm in each step, as DistributedDataParallel does."""

from collections.abc import Callable, Iterable
from functools import partial

import torch

from ..comm import Communicator
from .parameters.untrained import Entry


class RunningStatistics:
    """Broadcasts rank 0's running statistics in one flat message. They are vectors of equal lengths on all ranks."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        # Asking a module for an attribute would cost more than all the rest.
        self._buffer_locations = [(vars(entry.module())["_buffers"], entry.attribute) for entry in entries]
        self._pending_broadcast: tuple[Callable[[], object], torch.Tensor, list[torch.Tensor]] | None = None

    @staticmethod
    def takes(entry: Entry) -> bool:
        tensor = entry.tensor
        if tensor is None or type(tensor) is not torch.Tensor:
            return False
        return entry.is_shared and entry.is_running and tensor.is_floating_point() and tensor.dim() == 1

    def post(self, comm: Communicator) -> None:
        """Starts the broadcast, which wait() finishes. Both are collective, and ordered with other calls on `comm`."""
        tensors = [tensor for buffers, name in self._buffer_locations if (tensor := buffers[name]) is not None]
        if tensors:
            flat = torch.cat(tensors)
            # Within a node, handing the call to another thread would take longer than the call.
            is_near = comm.node_size == comm.size
            finish = partial(comm.broadcast, flat, 0) if is_near else comm.broadcast(flat, 0, wait=False).wait
            self._pending_broadcast = finish, flat, tensors if comm.rank else []

    def wait(self) -> None:
        """Finishes the broadcast that post() has started, if any."""
        if self._pending_broadcast:
            (finish, flat, tensors), self._pending_broadcast = self._pending_broadcast, None
            finish()
            if tensors:  # Autograd is not told, since a graph that the script has retained may have saved them.
                parts = flat.split_with_sizes(list(map(torch.Tensor.numel, tensors)))
                torch._foreach_copy_([tensor.data for tensor in tensors], parts)
